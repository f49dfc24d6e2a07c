//! What QEMU's command line and libvirt's domain XML need for a vhost-user-blk disk.
//!
//! Called by `vhost`. Pure. Must not know how an export is started. Sources: QEMU's manual,
//! "vhost-user back ends" and `-chardev socket`; libvirt's "Domain XML format", disk type
//! `vhostuser`.

use super::qemu_version;
use crate::ui::shell_quoting::quoted;
use serde::Serialize;
use std::path::Path;

/// Seconds between QEMU's attempts to reconnect: the smallest value of libvirt, which passes it on
/// to QEMU in the form that its version understands.
const RECONNECT_SECONDS: u32 = 1;

/// A disk to attach.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disk<'a> {
    /// The volume; names the disk.
    pub(crate) volume: &'a str,
    /// Where nebd listens.
    pub(crate) socket: &'a Path,
    /// Number of queues that nebd serves.
    pub(crate) queues: u16,
}

impl Disk<'_> {
    /// QEMU's arguments. `reconnect` is its option for reconnecting.
    pub(crate) fn qemu(&self, reconnect: &str) -> Vec<String> {
        let (id, queues) = (self.id(), self.queues);
        // In QEMU's options a comma is written as two.
        let path = self.socket.to_string_lossy().replace(',', ",,");
        vec![
            "-chardev".into(),
            format!("socket,id={id},path={path},{reconnect}"),
            "-device".into(),
            format!("vhost-user-blk-pci,chardev={id},num-queues={queues}"),
        ]
    }

    /// libvirt's element of `<devices>`; `target` names the disk in the domain, such as `vda`.
    pub(crate) fn xml(&self, target: &str) -> String {
        let queues = self.queues;
        let target = escape(target);
        let path = escape(&self.socket.to_string_lossy());
        format!(
            "<disk type='vhostuser' device='disk'>\n  \
             <driver name='qemu' type='raw' queues='{queues}'/>\n  \
             <source type='unix' path='{path}'>\n    \
             <reconnect enabled='yes' timeout='{RECONNECT_SECONDS}'/>\n  \
             </source>\n  \
             <target dev='{target}' bus='virtio'/>\n\
             </disk>\n"
        )
    }

    /// An id that QEMU accepts: a letter, then letters, digits, `-`, `.`, `_`.
    fn id(&self) -> String {
        let plain = |c: char| if c.is_ascii_alphanumeric() || "-._".contains(c) { c } else { '-' };
        format!("spline-{}", self.volume.chars().map(plain).collect::<String>())
    }
}

/// QEMU's arguments for guest memory that another process can map; `SIZE` stands for the guest's.
pub(crate) fn qemu_memory() -> Vec<String> {
    let text =
        "-object memory-backend-memfd,id=memory,size=SIZE,share=on -machine memory-backend=memory";
    text.split(' ').map(str::to_owned).collect()
}

/// libvirt's element of `<domain>` for the same.
pub(crate) fn memory_xml() -> String {
    "<memoryBacking>\n  <source type='memfd'/>\n  <access mode='shared'/>\n</memoryBacking>\n"
        .into()
}

/// Text as an XML attribute in single quotes.
pub(crate) fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('\'', "&apos;")
}

/// How the QEMU of this host gets a disk.
#[derive(Serialize)]
pub(crate) struct QemuArguments {
    /// For the disk.
    qemu: Vec<String>,
    /// For guest memory that the export's process can map; `SIZE` stands for the guest's memory
    /// size.
    qemu_memory: Vec<String>,
    #[serde(skip)]
    is_installed: bool,
}

impl QemuArguments {
    pub(crate) fn of(disk: &Disk) -> Self {
        let version = qemu_version::installed();
        let qemu = disk.qemu(qemu_version::reconnect(version));
        Self { qemu, qemu_memory: qemu_memory(), is_installed: version.is_some() }
    }

    /// As lines for people.
    pub(crate) fn hint(&self) -> String {
        let line =
            |arguments: &[String]| Vec::from_iter(arguments.iter().map(|it| quoted(it))).join(" ");
        let (memory, disk) = (line(&self.qemu_memory), line(&self.qemu));
        let unknown = match self.is_installed {
            true => "",
            false => {
                "(no QEMU found here; from version 9.2 on, write reconnect-ms=1000 instead of \
                 reconnect=1)\n"
            }
        };
        format!("qemu-system-{} … -m SIZE {memory} \\\n  {disk}\n{unknown}", std::env::consts::ARCH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_for_qemu_can_be_pasted_whatever_the_socket_is_called() {
        let disk = Disk { volume: "disk0", socket: "/run/a b/it's $HOME.sock".as_ref(), queues: 4 };
        let (qemu, qemu_memory) = (disk.qemu("reconnect=1"), qemu_memory());
        let arguments = QemuArguments { qemu, qemu_memory, is_installed: true };

        // The shell's own words, one a line, in place of QEMU.
        let pasted = format!("printf '%s\\n' {}", arguments.hint());
        let said = std::process::Command::new("sh").args(["-c", &pasted]).output().expect("runs");
        let words = String::from_utf8(said.stdout).expect("text");
        let wanted = [arguments.qemu_memory, arguments.qemu].concat().join("\n");
        assert!(words.ends_with(&format!("\n{wanted}\n")), "{words}");
    }

    #[test]
    fn qemu_is_told_where_and_how() {
        let disk = Disk { volume: "vm/web", socket: Path::new("/run/a,b.sock"), queues: 4 };
        assert_eq!(
            disk.qemu("reconnect=1"),
            [
                "-chardev",
                "socket,id=spline-vm-web,path=/run/a,,b.sock,reconnect=1",
                "-device",
                "vhost-user-blk-pci,chardev=spline-vm-web,num-queues=4"
            ]
        );
        assert!(qemu_memory().iter().any(|argument| argument.contains("share=on")));
    }

    #[test]
    fn xml_is_escaped() {
        let disk = Disk { volume: "a", socket: Path::new("/run/<'&.sock"), queues: 2 };
        let xml = disk.xml("vdb");
        assert!(xml.contains("path='/run/&lt;&apos;&amp;.sock'"), "{xml}");
        assert!(
            xml.contains("dev='vdb'")
                && xml.contains("queues='2'")
                && xml.contains("enabled='yes'"),
            "{xml}"
        );
    }
}
