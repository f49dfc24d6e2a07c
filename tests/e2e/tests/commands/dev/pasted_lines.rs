//! Runs every line that `spline dev` prints for pasting, exactly as printed, in a shell without
//! `spline` in its path. Only options that end QEMU are added. The cluster's directory has a name
//! that needs quotes.

use anyhow::{Context, ensure};
use spline_harness::boot_sector::{self, DEBUG_EXIT, WROTE};
use spline_harness::nbd::Connection;
use spline_harness::{Dev, Tool, ensure_contains};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

/// The heading before the lines.
const HEADING: &str =
    "Paste into another terminal (nbdcopy, qemu-img and fio overwrite the volume):";
/// The last line of `spline dev` when it is ready.
const LAST: &str = "the next start finds the data.";
/// Size of the images that are copied to volumes.
const IMAGE: u64 = 64 << 20;
/// Directory of the cluster.
const DIR: &str = "it's a disk, & more";

/// The shell in which the lines are pasted, in a directory with the image that they name.
struct Terminal {
    dir: TempDir,
    /// The line that sets the environment.
    exports: String,
}

impl Terminal {
    fn new(exports: &str) -> anyhow::Result<Self> {
        Ok(Self { dir: TempDir::new()?, exports: exports.to_owned() })
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("IMAGE")
    }

    /// Pastes a line, which must end with `status`.
    fn paste(&self, line: &str, status: i32) -> anyhow::Result<String> {
        let script = format!("{}\n{line}\n", self.exports);
        // Pasted commands end soon, except for a guest that does not boot.
        let mut command = std::process::Command::new("timeout");
        let output =
            command.args(["120", "sh", "-ec", &script]).current_dir(self.dir.path()).output()?;
        let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            output.status.code() == Some(status),
            "{line}\n{} wanted={status}\n{said}",
            output.status
        );
        Ok(said)
    }
}

fn boot_image(path: &Path) -> anyhow::Result<()> {
    let image = File::create(path)?;
    image.set_len(IMAGE)?;
    image.write_all_at(&boot_sector::bytes(), 0)?;
    Ok(image.write_all_at(b"the end", IMAGE - 7)?)
}

/// The lines between the heading and the empty line before "Console".
fn lines_of(text: &str) -> anyhow::Result<Vec<String>> {
    let (_, after) = text.split_once(HEADING).with_context(|| text.to_owned())?;
    let (block, _) = after.split_once("Console:").with_context(|| text.to_owned())?;
    Ok(block.lines().map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect())
}

#[test]
fn all_work_as_printed() -> anyhow::Result<()> {
    let temporary = TempDir::new()?;
    let dir = temporary.path().join(DIR);
    let dev = Dev::start_until(&dir, &[], LAST)?;
    let text = &dev.said;
    let mut lines = lines_of(text)?;
    let mut take = |start: &str| {
        let at = lines.iter().position(|line| line.starts_with(start));
        at.map(|at| lines.remove(at))
            .with_context(|| format!("no line starts with {start:?}:\n{text}"))
    };
    let terminal = Terminal::new(&take("export ")?)?;
    let image = terminal.image();

    ensure_contains(&terminal.paste(&take("nbdinfo ")?, 0)?, "export-size: 10737418240")?;
    terminal.paste(&take("fio ")?, 0)?;

    boot_image(&image)?;
    let copy = take("nbdcopy ")?;
    terminal.paste(&copy, 0)?;
    let uri = copy.split('\'').nth(1).context("a quoted uri")?.to_owned();
    let compare = |qcow2: bool| -> anyhow::Result<()> {
        // The disk is longer than the image. After the image comes the data of fio.
        let back = terminal.dir.path().join("back");
        let count = format!("count={}", IMAGE >> 20);
        let (from, to) = (format!("if={uri}"), format!("of={}", back.display()));
        Tool::new("qemu-img")
            .args(["dd", "-f", "raw", "-O", "raw", "bs=1M", &count, &from, &to])
            .run()?;
        let format = if qcow2 { "qcow2" } else { "raw" };
        let files = [&*image.to_string_lossy(), &*back.to_string_lossy()];
        Tool::new("qemu-img")
            .args(["compare", "-f", format, "-F", "raw"])
            .args(files)
            .run()
            .map(drop)
    };
    compare(false)?;

    let raw = terminal.dir.path().join("raw");
    std::fs::rename(&image, &raw)?;
    let files = [&*raw.to_string_lossy(), &*image.to_string_lossy()];
    Tool::new("qemu-img").args(["convert", "-f", "raw", "-O", "qcow2"]).args(files).run()?;
    terminal.paste(&take("qemu-img ")?, 0)?;
    compare(true)?;

    terminal.paste(&format!("{} {DEBUG_EXIT}", take("qemu-system-x86_64 ")?), WROTE)?;
    guest_wrote(&dir.join("disk0.sock"))?;

    let said = terminal.paste(&take("spline volume ls; ")?, 0)?;
    ensure!(said.contains("disk0") && said.contains("serving"), "{said}");
    ensure_contains(&terminal.paste(&take("spline volume create ")?, 0)?, "disk1")?;
    end_exports(&terminal, "disk1")?;
    // It needs FUSE, so `file_systems::system` runs it.
    take("mkdir ")?;
    ensure!(lines.is_empty(), "lines that nobody ran: {lines:?}");
    Ok(())
}

/// The sector after the guest's boot sector contains a copy of it.
fn guest_wrote(socket: &Path) -> anyhow::Result<()> {
    let mut connection = Connection::open(socket, "", Duration::from_secs(20))?;
    let sectors = connection.read(0, 1024)?;
    let (first, second) = sectors.split_at(512);
    ensure!(first == boot_sector::bytes() && first == second, "{second:?}");
    connection.close()
}

/// `spline nbd export` leaves a process that runs until it is stopped.
fn end_exports(terminal: &Terminal, volume: &str) -> anyhow::Result<()> {
    let listed = |wanted: bool| {
        let said = terminal.paste("spline nbd ls", 0)?;
        ensure!(said.contains(volume) == wanted, "{said}");
        Ok(())
    };
    listed(true)?;
    terminal.paste(&format!("spline nbd rm {volume}"), 0)?;
    listed(false)?;
    terminal.paste(&format!("spline nbd rm {volume}"), 1).map(drop)
}
