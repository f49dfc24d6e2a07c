//! `spline doctor --bundle`: what somebody needs who helps with this host.
//!
//! No file of the host is copied. Settings come from `--print-config`, so a key in a comment or in
//! a new kind of file can not get in. That omits the keys of stores; Ceph's are removed here.

use super::findings::Findings;
use crate::flags::Global;
use crate::setup::program::{self, LOOK_LIMIT};
use crate::setup::steps::CONFIG_DIR;
use anyhow::{Context, ensure};
use spline_atomic_file::{Mode, Options, replace};
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

const QUESTIONS: [&str; 10] = [
    "version",
    "cluster status",
    "cluster set",
    "mds status",
    "host ls",
    "disk ls",
    "task ls",
    "fs ls",
    "gateway status",
    "export ls",
];
/// Files, and the programs that fill them.
const PROGRAMS: [(&str, &str); 6] = [
    (
        "journal.txt",
        "journalctl --no-pager --output=short-iso-precise --lines=50000 --unit=spline* \
         --unit=var-lib-spline-*",
    ),
    ("kernel.txt", "journalctl --no-pager --output=short-iso-precise --lines=2000 --dmesg"),
    ("units.txt", "systemctl list-units --all --no-pager spline* var-lib-spline-*"),
    ("mounts.txt", "findmnt --real --output=TARGET,SOURCE,FSTYPE,SIZE,AVAIL"),
    ("devices.txt", "lsblk --output=NAME,SIZE,TYPE,ROTA,MODEL"),
    ("system.txt", "uname --all"),
];

pub(super) fn ensure_possible(path: &Path) -> anyhow::Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "a bundle needs the logs, use sudo");
    ensure!(!path.exists(), "the file exists, name a new one: path={}", path.display());
    Ok(())
}

pub(super) async fn write(path: &Path, findings: &Findings, global: &Global) -> anyhow::Result<()> {
    // Not beside the file, where another user may be able to exchange the directory.
    let work = std::env::temp_dir().join(format!("spline-bundle-{:016x}", rand::random::<u64>()));
    let made = DirBuilder::new().mode(0o700).create(&work);
    made.with_context(|| format!("can not write the bundle: path={}", work.display()))?;

    let written = async {
        collect(&work.join("spline-bundle"), findings, global).await?;
        let archive = work.join("bundle.tar.gz");
        let (to, from) = (archive.to_string_lossy(), work.to_string_lossy());
        program::run(
            &["tar", "--force-local", "-czf", &to, "-C", &from, "spline-bundle"],
            LOOK_LIMIT,
        )
        .await?;
        let temporary = path.with_added_extension(std::process::id().to_string());
        let options = Options { mode: Mode::PRIVATE, owner: None, temporary: Some(&temporary) };
        anyhow::Ok(replace(path, &fs::read(&archive)?, options)?)
    };
    let written = written.await;
    fs::remove_dir_all(&work)?;
    written.with_context(|| format!("can not write the bundle: path={}", path.display()))
}

async fn collect(dir: &Path, findings: &Findings, global: &Global) -> anyhow::Result<()> {
    fs::create_dir(dir)?;
    fs::write(dir.join("doctor.txt"), findings.describe())?;

    let own = std::env::current_exe()?;
    let (spline, mds, trust_dir) =
        (own.to_string_lossy(), global.mds.join(","), global.trust_dir.to_string_lossy());
    for question in QUESTIONS {
        let mut line = vec![&*spline, "--json", "--mds", &mds, "--trust-dir", &trust_dir];
        line.extend(question.split(' '));
        record(&dir.join(question.replace(' ', "-") + ".json"), &line).await?;
    }
    for (file, line) in PROGRAMS {
        record(&dir.join(file), &Vec::from_iter(line.split(' '))).await?;
    }

    for kind in ["mds", "gateway", "worker", "fileserver", "api", "chunkserver", "nebd"] {
        let place = Path::new(CONFIG_DIR).join(kind);
        let several = fs::read_dir(&place).into_iter().flatten().flatten().map(|it| it.path());
        let configs = several.chain([place.with_extension("toml")]);
        let server = own.with_file_name(format!("spline-{kind}"));
        for config in configs.filter(|it| it.exists() && it.extension() == Some("toml".as_ref())) {
            let name = config.strip_prefix(CONFIG_DIR)?.to_string_lossy().replace('/', "-");
            let line = [
                &*server.to_string_lossy(),
                "--print-config",
                "--config",
                &config.to_string_lossy(),
            ];
            record(&dir.join(name), &line).await?;
        }
    }
    Ok(())
}

/// What a program says is kept also if it fails.
async fn record(file: &Path, line: &[&str]) -> std::io::Result<()> {
    match program::attempt(line, LOOK_LIMIT).await {
        Ok(ended) => {
            let said = [ended.stdout, ended.stderr].concat();
            fs::write(file, without_ceph_options(&String::from_utf8_lossy(&said)))
        }
        Err(error) => fs::write(file, format!("{error:#}\n")),
    }
}

/// A gateway passes any option on to Ceph, also a key, and prints it.
fn without_ceph_options(text: &str) -> String {
    let mut is_within = false;
    let lines = text.split_inclusive('\n').filter(|line| {
        if line.starts_with('[') {
            is_within = line.trim_end() == "[ceph.options]";
        }
        !is_within
    });
    lines.collect()
}
