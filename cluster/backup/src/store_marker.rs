//! The marker: a random id in the store, by which workers prove that they see the same place.
//!
//! It lies beside the folders of the clusters, where no sweep or listing of any build looks.

use crate::error::if_readable;
use crate::object_keys::ROOT;
use crate::{Error, Result, Store};
use bytes::Bytes;

const MAGIC: &str = "spline-store";
const VERSION: u32 = 1;
/// Hex digits of an id.
const ID_DIGITS: usize = 32;
/// A marker counts as missing after so many reads. Fewer may be the fault of the way.
const READS_MAX: usize = 4;

/// What lies at the place of a store's marker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Marker {
    /// A marker with this id.
    Id(String),
    /// Nothing.
    Missing,
    /// One that is damaged or archived. It may be that of any store.
    Unreadable,
}

impl Marker {
    /// The id, if it could be read.
    pub fn id(self) -> Option<String> {
        match self {
            Self::Id(id) => Some(id),
            Self::Missing | Self::Unreadable => None,
        }
    }
}

fn key() -> String {
    format!("{ROOT}/store.id")
}

fn encode(id: u128) -> Bytes {
    format!("{MAGIC} {VERSION}\n{id:0ID_DIGITS$x}\n").into()
}

/// The id; `None` if the marker is damaged.
fn decode(bytes: &[u8], store: &str) -> Result<Option<String>> {
    let text = String::from_utf8_lossy(bytes);
    let mut words = text.split_ascii_whitespace();
    if words.next() != Some(MAGIC) {
        return Ok(None);
    }

    let is_id = |id: &&str| id.len() == ID_DIGITS && id.chars().all(|c| c.is_ascii_hexdigit());
    match words.next().and_then(|version| version.parse::<u32>().ok()) {
        None => Ok(None),
        Some(VERSION) => Ok(words.next().filter(is_id).map(str::to_owned)),
        Some(version) => Err(Error::Refused(format!(
            "the store's marker has an unknown version, upgrade the worker: store={store} \
             version={version} known={VERSION}"
        ))),
    }
}

impl Store {
    /// Reads the marker. A request that fails is not repeated, and the caller must limit the time.
    ///
    /// # Errors
    /// [`Error::Refused`] if a newer build has written it.
    pub async fn marker(&self) -> Result<Marker> {
        let found = self.read_marker().await;
        self.metrics.requested("get", found.is_ok());
        found
    }

    /// The id, of a new marker if none can be read. `None` if the store takes no write.
    pub async fn ensure_marker(&self) -> Result<Option<String>> {
        if let Marker::Id(id) = self.repeat("get", || self.read_marker()).await? {
            return Ok(Some(id));
        }

        let marker = encode(rand::random());
        match self.put(&key(), &marker).await {
            Ok(()) => decode(&marker, &self.name),
            Err(Error::ReadOnly(_) | Error::Full(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Believes an id when two reads in a row agree.
    async fn read_marker(&self) -> Result<Marker> {
        let key = key();
        let mut last = Ok(Marker::Missing);
        for _ in 0..READS_MAX {
            let found = match if_readable(self.backend.get(&key).await)? {
                Some(Some(bytes)) => decode(&bytes, &self.name),
                Some(None) => continue,
                None => Ok(None),
            };
            let found = found.map(|id| id.map_or(Marker::Unreadable, Marker::Id));
            if matches!(found, Ok(Marker::Id(_))) && found == last {
                break;
            }
            last = found;
        }
        last
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::stores::open;

    #[test]
    fn a_marker_keeps_its_bytes_and_an_unknown_version_is_refused() {
        let golden = b"spline-store 1\n000000000000000000000000000000ab\n";
        assert_eq!(encode(0xab), &golden[..]);
        assert_eq!(decode(golden, "s"), Ok(Some(format!("{:032x}", 0xab))));
        for damaged in ["", "<html>", "spline-store 1\n00ab"] {
            assert_eq!(decode(damaged.as_bytes(), "s"), Ok(None));
        }

        let newer = decode(b"spline-store 2\n", "s");
        assert!(matches!(newer, Err(Error::Refused(text)) if text.contains("version=2")));
    }

    #[tokio::test]
    async fn a_marker_is_written_once_and_is_no_backup() -> Result<()> {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        assert!(store.marker().await.is_err(), "a bare mount point");
        store.probe().await?;
        assert_eq!(store.marker().await?, Marker::Missing);
        store.put(&key(), &Bytes::from_static(b"damaged")).await?;
        assert_eq!(store.marker().await?, Marker::Unreadable);
        assert_eq!(store.clone().read_only().ensure_marker().await?, None);

        let id = store.ensure_marker().await?;
        assert!(id.is_some());
        assert_eq!(store.ensure_marker().await?, id);
        assert_eq!(store.clone().read_only().marker().await?.id(), id);
        assert!(store.is_new().await? && store.families().await?.is_empty());
        Ok(())
    }
}
