//! The disks of a domain whose exports the hook runs. Their socket names the volume:
//! `<runtime_dir>/nebd/libvirt:vm+web.sock`.
//!
//! Called by the hook and by `disk_xml`. Pure. Domains are defined with these paths, so they must
//! not change, and must not depend on what else a host exports. Must not know how an export is
//! started.

use super::domain_xml::{DomainXml, children};
use crate::exports::nbd_client::NbdAddress;
use crate::exports::nebd::files::SOCKET_PATH_BYTES_MAX;
use crate::exports::nebd::status::Kind;
use crate::exports::nebd::{Listen, VhostDevice};
use crate::flags::value;
use anyhow::{anyhow, ensure};
use roxmltree::Node;
use std::path::{Path, PathBuf};

/// No volume's name begins like this, so no other export has such a socket.
const PREFIX: &str = "libvirt:";
const SUFFIX: &str = ".sock";
/// Queues if the XML names none: all that nebd has, because QEMU then asks for one for each
/// processor.
const QUEUES_MAX: u16 = 16;

/// A disk of a domain.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Disk {
    pub(super) volume: String,
    pub(super) kind: Kind,
    pub(super) socket: PathBuf,
    pub(super) read_only: bool,
    /// Whether QEMU passes the guest's writes on as they are, without a format or an overlay.
    pub(super) is_raw: bool,
    queues: u16,
}

impl Disk {
    pub(super) fn listen(&self) -> Listen {
        let socket = self.socket.clone();
        match self.kind {
            Kind::Vhost => Listen::Vhost(VhostDevice {
                socket,
                queues: self.queues,
                threads: None,
                serial: None,
            }),
            Kind::Nbd | Kind::Device => Listen::Nbd(NbdAddress::Unix(socket)),
        }
    }
}

/// The socket at which the hook exports a volume.
pub(super) fn socket(volume: &str, runtime_dir: &Path) -> anyhow::Result<PathBuf> {
    let name = volume.replace('+', "%2B").replace('/', "+");
    let path = spline_export::status::dir(runtime_dir).join(format!("{PREFIX}{name}{SUFFIX}"));
    ensure!(
        path.as_os_str().len() <= SOCKET_PATH_BYTES_MAX,
        "name is too long for the socket of the hook, give the volume a shorter one: \
         limit={SOCKET_PATH_BYTES_MAX} path={}",
        path.display()
    );
    Ok(path)
}

fn volume(socket: &Path, runtime_dir: &Path) -> Option<String> {
    let name = socket
        .strip_prefix(spline_export::status::dir(runtime_dir))
        .ok()?
        .to_str()
        .filter(|name| !name.contains('/'))?;
    Some(name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.replace('+', "/").replace("%2B", "+"))
}

/// The disks that have such a socket, also below an overlay.
pub(super) fn of_domain(xml: &str, runtime_dir: &Path) -> anyhow::Result<Vec<Disk>> {
    let domain = DomainXml::parse(xml)?;
    let mut disks = Vec::new();
    for disk in domain.disks() {
        let child = |name| children(disk, name).next();
        let queues = child("driver").and_then(|driver| driver.attribute("queues")?.parse().ok());
        let format = child("driver").and_then(|driver| driver.attribute("type"));

        for (kind, socket) in disk.descendants().filter_map(socket_in) {
            let Some(name) = volume(&socket, runtime_dir) else { continue };
            let volume = value::exported(&name).map_err(|why| {
                anyhow!("a disk's socket names no volume: {why}: socket={}", socket.display())
            })?;
            disks.push(Disk {
                volume,
                kind,
                socket,
                read_only: child("readonly").is_some(),
                is_raw: format.is_none_or(|format| format == "raw"),
                queues: queues.unwrap_or(QUEUES_MAX),
            });
        }
    }
    Ok(disks)
}

fn socket_in(element: Node<'_, '_>) -> Option<(Kind, PathBuf)> {
    match (element.parent()?.tag_name().name(), element.tag_name().name()) {
        ("disk", "source") => Some((Kind::Vhost, element.attribute("path")?.into())),
        ("source", "host") => Some((Kind::Nbd, element.attribute("socket")?.into())),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_paths_name_their_volumes() {
        let dir = Path::new("/run/spline");
        for (name, path) in [
            ("vm/web", "/run/spline/nebd/libvirt:vm+web.sock"),
            ("file:/vm/web", "/run/spline/nebd/libvirt:file:+vm+web.sock"),
            ("a@b+c", "/run/spline/nebd/libvirt:a@b%2Bc.sock"),
        ] {
            assert_eq!(socket(name, dir).expect("fits"), Path::new(path));
            assert_eq!(volume(Path::new(path), dir).as_deref(), Some(name));
        }
        assert!(socket(&"x".repeat(77), dir).is_ok() && socket(&"x".repeat(78), dir).is_err());
    }

    #[test]
    fn only_the_disks_of_the_hook_are_found() {
        let xml = r#"<?xml version="1.0"?><domain type='kvm'>
          <metadata><!-- a > <b> --><![CDATA[ > <c> ]]>
            <disk><source path='/r&amp;/nebd/libvirt:no.sock'/></disk></metadata>
          <devices>
            <disk type='vhostuser'><driver queues='2'/>
              <source type="it's" path='/r&amp;/nebd/libvirt:vm+a.sock'/></disk>
            <disk type='vhostuser'><source path='/r&amp;/nebd/no.vhost.sock'/></disk>
            <disk type='vhostuser'><source path='/elsewhere/nebd/libvirt:no.sock'/></disk>
            <interface><source path='/r&amp;/nebd/libvirt:no.sock'/></interface>
            <disk><source><host socket="/r&amp;/nebd/libvirt:iso.sock"/></source><readonly/></disk>
            <disk><source file='/top'/><backingStore>
              <source><host socket='/r&amp;/nebd/libvirt:b.sock'/></source>
            </backingStore></disk>
          </devices></domain>"#;

        let dir = Path::new("/r&");
        let disks = of_domain(xml, dir).expect("reads");
        let found: Vec<_> = disks
            .iter()
            .map(|disk| (&*disk.volume, disk.kind, disk.read_only, disk.queues))
            .collect();
        assert_eq!(
            found,
            [
                ("vm/a", Kind::Vhost, false, 2),
                ("iso", Kind::Nbd, true, 16),
                ("b", Kind::Nbd, false, 16)
            ]
        );

        assert!(of_domain(&xml.replace("vm+a", "..+a"), dir).is_err());
        assert!(of_domain("<domain", dir).is_err());
    }
}
