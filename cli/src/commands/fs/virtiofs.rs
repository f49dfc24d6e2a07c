//! `spline fs virtiofs`: what passes a directory of a mount on to a guest. It starts nothing.
//!
//! Sources: the manual of `virtiofsd`, and libvirt's "Sharing files with Virtiofs".

use crate::exports::vhost_disk::{escape, memory_xml, qemu_memory};
use crate::ui::output::Output;
use crate::ui::shell_quoting::quoted;
use anyhow::{Context, ensure};
use serde::Serialize;
use spline_process::config::path;
use std::path::{Path, PathBuf};

/// The separate program of newer distributions, and the one that came with QEMU 7.
const DAEMON: &str = "/usr/libexec/virtiofsd";
const OLDER_DAEMON: &str = "/usr/lib/qemu/virtiofsd";
/// Of the device's configuration.
const TAG_BYTES_MAX: usize = 36;
const FUSE_MAGIC: u64 = 0x6573_5546;
/// By default the daemon makes one call at a time, so one that waits would stop all of the guest's.
/// The older daemon gets no threads: its seccomp filter kills it when they allocate memory.
const THREADS: u32 = 64;

/// What the guest is to get.
#[derive(clap::Args, Debug)]
pub(crate) struct VirtiofsFlags {
    /// A mount of this host, or a directory in it
    #[arg(value_parser = path::parser())]
    dir: PathBuf,
    /// The name by which the guest mounts it
    #[arg(long, default_value = "shared", value_parser = tag)]
    tag: String,
    /// Where virtiofsd listens for QEMU. Each guest needs its own [default: /run/virtiofs-TAG.sock]
    #[arg(long, value_parser = path::parser(), conflicts_with = "xml")]
    socket: Option<PathBuf>,
    /// Print the elements for libvirt, which starts virtiofsd itself
    #[arg(long)]
    xml: bool,
    /// Let the guest ignore ACLs. One with a Linux before 5.13, or with Windows, needs this
    #[arg(long, conflicts_with = "xml")]
    no_acl: bool,
}

#[derive(Serialize)]
struct ForQemu {
    virtiofsd: Vec<String>,
    qemu: Vec<String>,
    qemu_memory: Vec<String>,
    guest: Vec<String>,
}

#[derive(Serialize)]
struct ForLibvirt {
    memory_backing: String,
    filesystem: String,
}

fn tag(text: &str) -> Result<String, String> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_plain && text.len() <= TAG_BYTES_MAX && text.starts_with(char::is_alphanumeric) {
        return Ok(text.to_owned());
    }
    Err(format!("write up to {TAG_BYTES_MAX} letters, digits and inner '-', '_' or '.'"))
}

pub(super) fn run(flags: VirtiofsFlags, output: Output) -> anyhow::Result<()> {
    let VirtiofsFlags { dir, tag, socket, xml, no_acl } = flags;
    let dir = mounted(&dir)?;
    let daemon = [DAEMON, OLDER_DAEMON].into_iter().find(|path| Path::new(path).exists());
    if daemon.is_none() {
        output.warn(&format!("{DAEMON} is missing, install the package virtiofsd"));
    }
    let daemon = daemon.unwrap_or(DAEMON);

    if xml {
        let elements = ForLibvirt {
            memory_backing: memory_xml(),
            filesystem: filesystem_xml(daemon, &dir, &tag),
        };
        return output.print(&elements, |ForLibvirt { memory_backing, filesystem }| {
            format!("<!-- into <domain>, once -->\n{memory_backing}<!-- into <devices> -->\n{filesystem}")
        });
    }

    let socket = socket.unwrap_or_else(|| format!("/run/virtiofs-{tag}.sock").into());
    let socket = text_of(&std::path::absolute(socket)?)?;
    output.print(&ForQemu::new(daemon, &dir, &socket, &tag, !no_acl), ForQemu::text)
}

/// Otherwise the guest would fill the directory below a mount that is missing.
fn mounted(dir: &Path) -> anyhow::Result<String> {
    let dir = dir.canonicalize().with_context(|| format!("can not use {}", dir.display()))?;
    ensure!(
        dir.is_dir() && u64::try_from(rustix::fs::statfs(&dir)?.f_type) == Ok(FUSE_MAGIC),
        "this is no directory of a mounted file system; run spline fs mount first: dir={}",
        dir.display()
    );
    text_of(&dir)
}

fn text_of(path: &Path) -> anyhow::Result<String> {
    let text = path.to_str().filter(|text| !text.contains(char::is_control));
    Ok(text.with_context(|| format!("use a path of plain text: path={path:?}"))?.to_owned())
}

fn filesystem_xml(daemon: &str, dir: &str, tag: &str) -> String {
    let binary = match daemon {
        OLDER_DAEMON => format!("<binary path='{daemon}' xattr='on'/>"),
        _ => format!(
            "<binary path='{daemon}' xattr='on'>\n    <thread_pool size='{THREADS}'/>\n  </binary>"
        ),
    };
    format!(
        "<filesystem type='mount' accessmode='passthrough'>\n  <driver type='virtiofs'/>\n  \
         {binary}\n  <source dir='{}'/>\n  <target dir='{tag}'/>\n</filesystem>\n",
        escape(dir)
    )
}

impl ForQemu {
    fn new(daemon: &str, dir: &str, socket: &str, tag: &str, has_acls: bool) -> Self {
        let mut virtiofsd = vec![daemon.to_owned(), format!("--socket-path={socket}")];
        if daemon == OLDER_DAEMON {
            let source = dir.replace('\\', "\\\\").replace(',', "\\,");
            let acls = if has_acls { ",posix_acl" } else { "" };
            virtiofsd.extend(["-o".into(), format!("source={source},cache=auto,xattr{acls}")]);
        } else {
            virtiofsd.extend([
                format!("--shared-dir={dir}"),
                "--cache=auto".into(),
                "--xattr".into(),
                // The handles of a mount that release 0.2.0 has made go stale. Descriptors do not.
                "--inode-file-handles=never".into(),
            ]);
            virtiofsd.extend(has_acls.then(|| "--posix-acl".into()));
            virtiofsd.push(format!("--thread-pool-size={THREADS}"));
        }

        let qemu = vec![
            "-chardev".into(),
            format!("socket,id=fs-{tag},path={}", socket.replace(',', ",,")),
            "-device".into(),
            format!("vhost-user-fs-pci,chardev=fs-{tag},tag={tag}"),
        ];
        let guest = ["mount", "-t", "virtiofs", tag, "/mnt"].map(str::to_owned).into();
        Self { virtiofsd, qemu, qemu_memory: qemu_memory(), guest }
    }

    fn text(&self) -> String {
        let line = |words: &[String]| {
            Vec::from_iter(words.iter().map(|word| quoted(word).to_string())).join(" ")
        };
        format!(
            "# start this first; it ends with the guest\nsudo {}\n\
             # add to QEMU\n{}\n\
             # and once, with the size of the guest's memory\n{}\n\
             # in the guest\n{}\n",
            line(&self.virtiofsd),
            line(&self.qemu),
            line(&self.qemu_memory),
            line(&self.guest)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_value_for_each_program() {
        let older = ForQemu::new(OLDER_DAEMON, "/mnt/a,b\\c", "/run/x,y", "t", false);
        assert_eq!(older.virtiofsd[3], "source=/mnt/a\\,b\\\\c,cache=auto,xattr");
        assert_eq!(older.qemu[1], "socket,id=fs-t,path=/run/x,,y");
        assert_eq!(ForQemu::new(DAEMON, "/a,b", "/s", "t", true).virtiofsd[2], "--shared-dir=/a,b");
        assert!(filesystem_xml(DAEMON, "/a'<&", "t").contains("dir='/a&apos;&lt;&amp;'/>"));
    }

    #[test]
    fn each_daemon_gets_acls_and_only_the_newer_gets_threads() {
        let line =
            |daemon, has_acls| ForQemu::new(daemon, "/d", "/s", "t", has_acls).virtiofsd.join(" ");
        assert!(line(OLDER_DAEMON, true).ends_with(",xattr,posix_acl"));
        assert!(line(DAEMON, true).ends_with("-handles=never --posix-acl --thread-pool-size=64"));
        assert!(line(DAEMON, false).ends_with("-handles=never --thread-pool-size=64"));
        assert!(filesystem_xml(DAEMON, "/d", "t").contains("<thread_pool size='64'/>"));
        assert!(!filesystem_xml(OLDER_DAEMON, "/d", "t").contains("thread_pool"));
    }
}
