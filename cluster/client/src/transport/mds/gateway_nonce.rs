//! Tells gateways with the same id apart. A gateway's id contains the host name, and hosts that
//! were cloned from one image have the same name. Each gateway therefore also sends a nonce
//! (`gateway_nonce` on the wire), so that none takes over a volume that the gateway of another host
//! serves.
//!
//! Called by the metadata client. The nonce is a random text in a file beside the one with the
//! cluster's id, which is beside the gateway's socket. The next gateway on this host finds it,
//! another host does not, and it is gone after a boot.

use super::cluster_pin::write;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Longest text that is accepted from the file, bytes.
const BYTES_MAX: usize = 64;

/// The nonce. It is read or created when it is first needed.
pub(super) struct GatewayNonce {
    /// The file; `None` if there is none, and then no nonce is sent.
    file: Option<PathBuf>,
    text: OnceLock<Option<String>>,
}

impl GatewayNonce {
    pub(super) fn beside(cluster_file: Option<&Path>) -> Self {
        let file = cluster_file.map(|path| {
            let mut path = path.as_os_str().to_owned();
            path.push(".place");
            path.into()
        });
        Self { file, text: OnceLock::new() }
    }

    /// Returns the nonce. `None` if it can not be stored, because the next process could then not
    /// send the same one.
    pub(super) fn text(&self) -> Option<String> {
        let path = self.file.as_ref()?;
        let text = self.text.get_or_init(|| match read_or_make(path) {
            Ok(text) => Some(text),
            Err(error) => {
                tracing::warn!(
                    %error,
                    path = %path.display(),
                    "can not store what tells this gateway from another host's with the same id; \
                     make sure that each has its own id"
                );
                None
            }
        });
        text.clone()
    }
}

fn read_or_make(path: &Path) -> io::Result<String> {
    match spline_atomic_file::links::read_to_string(path) {
        Ok(text) if (1..=BYTES_MAX).contains(&text.trim().len()) => {
            return Ok(text.trim().to_owned());
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        // A crash of the machine may leave an empty file.
        _ => {}
    }
    let text = format!("{:032x}", rand::random::<u128>());
    write(path, &text)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_process_has_the_same_nonce_and_another_socket_has_not() {
        let dir = tempfile::tempdir().expect("directory");
        let nonce = |name: &str| GatewayNonce::beside(Some(&dir.path().join(name))).text();
        let first = nonce("a.cluster").expect("is kept");
        assert_eq!(first.len(), 32);
        assert_eq!(nonce("a.cluster").as_ref(), Some(&first));
        assert_ne!(nonce("b.cluster").as_ref(), Some(&first));
        std::fs::write(dir.path().join("a.cluster.place"), "").expect("writes");
        assert_ne!(nonce("a.cluster").expect("is made anew"), first);
        assert_eq!(nonce("no/such/directory"), None, "it could not be found again");
        assert_eq!(GatewayNonce::beside(None).text(), None);
    }
}
