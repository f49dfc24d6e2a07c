//! Joins what the metadata server says about a store with the keys of this worker. Must not know what is done with a store.

use prometheus_client::registry::Registry;
use spline_backup::{BackupRef, Error, Keys, Location, Metrics, Store};
use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, PoisonError};

/// Most stores that stay open, far more than a cluster has. Beyond that all are opened anew.
const OPEN_MAX: usize = 256;

/// A store, as the metadata server knows it.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(crate) name: String,
    pub(crate) url: String,
    pub(crate) endpoint: Option<String>,
    pub(crate) region: Option<String>,
}

/// A backup in its store.
#[derive(PartialEq, Eq)]
pub(crate) struct Located {
    pub(crate) store: Place,
    pub(crate) backup: BackupRef,
}

/// The stores that were used. Their users share connections.
pub(crate) struct Stores {
    keys: BTreeMap<String, Keys>,
    metrics: Metrics,
    open: Mutex<HashMap<Place, Store>>,
}

impl Stores {
    pub(crate) fn new(keys: BTreeMap<String, Keys>, registry: &mut Registry) -> Self {
        Self { keys, metrics: Metrics::register(registry), open: Mutex::default() }
    }

    pub(crate) fn open(&self, place: &Place) -> Result<Store, Error> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = open.get(place) {
            return Ok(store.clone());
        }
        let location = Location::parse(&place.url, place.endpoint.as_deref(), place.region.as_deref())?;
        let (name, keys) = (&place.name, self.keys.get(&place.name));
        if location.needs_keys() && keys.is_none() {
            return Err(Error::Refused(format!(
                "the worker has no keys for this store; add [keys.{name}] with access_key and secret_key to worker.toml of every worker, \
                 and restart them: store={name}"
            )));
        }
        let store = Store::open(&location, keys, &self.metrics)?;
        if open.len() >= OPEN_MAX {
            open.clear();
        }
        open.insert(place.clone(), store.clone());
        Ok(store)
    }
}
