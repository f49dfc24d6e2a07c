//! Joins what the metadata server says about a store with the keys in `worker.toml`. Must not
//! know what is done with a store.

use crate::{Error, Keys, Location, Metrics, Store};
use prometheus_client::registry::Registry;
use serde::Deserialize;
use spline_process::{config, text_decoder};
use spline_types::lock::Mutex;
use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::sync::Arc;

/// Most stores that stay open, far more than a cluster has. Beyond that all are opened anew.
const OPEN_MAX: usize = 256;

/// A store, as the metadata server knows it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct StoreSpec {
    /// Its keys have this name too.
    pub name: String,
    /// As for [`Location::parse`].
    pub url: String,
    /// Empty for a directory.
    pub endpoint: String,
    /// May be empty.
    pub region: String,
    /// Nothing may be written to it.
    pub read_only: bool,
}

/// The sections `[keys.NAME]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(transparent)]
pub struct KeyTable {
    /// By the name of the store.
    pub stores: BTreeMap<String, Keys>,
    /// The config file, from which they are read again while the program runs.
    #[serde(skip)]
    pub file: Option<PathBuf>,
}

/// What matters here of that file.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ConfigFile {
    keys: KeyTable,
}

/// The stores that were used. Their users share connections.
pub struct Stores {
    keys: Arc<KeyTable>,
    metrics: Metrics,
    open: Mutex<HashMap<StoreSpec, Store>>,
}

impl Stores {
    /// Adds the metrics of all stores to `registry`.
    pub fn new(mut keys: KeyTable, registry: &mut Registry) -> Self {
        // A pipe can be read only once.
        keys.file.take_if(|file| !file.is_file());
        Self { keys: Arc::new(keys), metrics: Metrics::register(registry), open: Mutex::default() }
    }

    /// Sends no request yet.
    ///
    /// # Errors
    /// If its keys are missing, or can not be read.
    pub fn open(&self, spec: &StoreSpec) -> Result<Store, Error> {
        let mut open = self.open.lock();
        if let Some(store) = open.get(spec) {
            return Ok(store.clone());
        }
        let location = Location::parse(&spec.url, Some(&spec.endpoint), Some(&spec.region))?;
        let table = self.keys.clone();
        let name = spec.name.clone();
        let keys = if location.needs_keys() {
            // A slip in the file must not stop a store that was set up before.
            present_keys(&table, &name)
                .or_else(|error| keys_in(&table, &name).map_err(|_| error))?
        } else {
            Keys::default()
        };
        let store =
            Store::open_with(&location, keys, move || present_keys(&table, &name), &self.metrics)?;
        let store = if spec.read_only { store.read_only() } else { store };

        if open.len() >= OPEN_MAX {
            open.clear();
        }
        open.insert(spec.clone(), store.clone());
        Ok(store)
    }
}

/// The content of a `keys_file`.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeysFile {
    access_key: String,
    secret_key: String,
    session_token: Option<String>,
}

fn unreadable(error: impl std::fmt::Display) -> Error {
    Error::Refused(format!("the settings of the store can not be read: {error:#}"))
}

/// The keys of a store, as the files have them now.
fn present_keys(at_start: &KeyTable, name: &str) -> Result<Keys, Error> {
    match &at_start.file {
        Some(file) => {
            keys_in(&config::load::<ConfigFile>(Some(file)).map_err(unreadable)?.keys, name)
        }
        None => keys_in(at_start, name),
    }
}

fn keys_in(table: &KeyTable, name: &str) -> Result<Keys, Error> {
    let mut keys = table.stores.get(name).cloned().ok_or_else(|| {
        Error::Refused(format!(
            "this host has no keys for the store; add [keys.{name}] with access_key and secret_key \
             to worker.toml on every host, and restart its worker and file server: store={name}"
        ))
    })?;
    keys.check().map_err(|why| unreadable(format!("keys.{name}.{why}")))?;

    if let Some(file) = &keys.ca_file {
        keys.ca_text = text_decoder::read(file).map_err(|error| {
            Error::Refused(format!(
                "can not read the store's certificates, give a file in PEM form that the worker's \
                 user and service may read: ca_file={} cause={error}",
                file.display()
            ))
        })?;
    }

    let Some(file) = keys.keys_file.take() else { return Ok(keys) };
    let KeysFile { access_key, secret_key, session_token } =
        config::load(Some(&file)).map_err(unreadable)?;
    Ok(Keys { access_key: Some(access_key), secret_key: Some(secret_key), session_token, ..keys })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn keys_follow_their_files_and_a_slip_stops_no_store() -> Result<(), Box<dyn std::error::Error>>
    {
        let dir = tempfile::tempdir()?;
        let (file, keys_file) = (dir.path().join("worker.toml"), dir.path().join("keys.toml"));
        let pair = "access_key = 'A'\nsecret_key = 'S'\n";
        fs::write(&file, format!("[keys.old]\n{pair}"))?;
        let table =
            KeyTable { file: Some(file.clone()), ..config::load::<ConfigFile>(Some(&file))?.keys };
        let stores = Stores::new(table, &mut Registry::default());
        let open = |name: &str| {
            let (name, url, endpoint) = (name.into(), "s3://b".into(), "http://127.0.0.1".into());
            let spec = StoreSpec { name, url, endpoint, region: String::new(), read_only: false };
            stores.open(&spec).map(drop)
        };
        assert!(matches!(open("new"), Err(Error::Refused(text)) if text.contains("[keys.new]")));

        fs::write(&file, "[keys.new]\naccess_key = 'A")?;
        assert!(matches!(open("new"), Err(Error::Refused(text)) if text.contains("line 2")));
        open("old")?;

        fs::write(&file, format!("[keys.new]\nkeys_file = {keys_file:?}\nproxy = ''"))?;
        for token in ["first", "second"] {
            fs::write(&keys_file, format!("{pair}session_token = '{token}'"))?;
            let keys = present_keys(&stores.keys, "new")?;
            assert_eq!(
                (keys.session_token.as_deref(), keys.proxy.as_deref()),
                (Some(token), Some(""))
            );
        }
        open("new")?;

        let ca_file = dir.path().join("ca.pem");
        fs::write(&file, format!("[keys.tls]\n{pair}ca_file = {ca_file:?}"))?;
        assert!(matches!(open("tls"), Err(Error::Refused(text)) if text.contains("ca.pem")));
        fs::write(&ca_file, "\u{feff}saved on Windows\r\n")?;
        assert_eq!(present_keys(&stores.keys, "tls")?.ca_text.trim_end(), "saved on Windows");
        Ok(())
    }
}
