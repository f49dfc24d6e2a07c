//! A mount from its start or its last eviction on. Only one that is lost may lose changes, or have
//! calls fail.

use crate::{kernel, trace};
use std::cell::{Cell, RefCell};
use std::fmt::Display;
use std::rc::Rc;

pub(super) struct Registration {
    pub(super) host: String,
    /// It was evicted, or its host has lost its power.
    pub(super) is_lost: Cell<bool>,
    /// It follows an eviction, which one `fsync` may report.
    pub(super) may_fail_sync: Cell<bool>,
}

impl Registration {
    pub(super) fn new(host: &str) -> Rc<Self> {
        Rc::new(Self {
            host: host.to_owned(),
            is_lost: Cell::new(false),
            may_fail_sync: Cell::new(false),
        })
    }
}

struct Anomaly {
    name: &'static str,
    text: String,
    involved: Vec<Rc<Registration>>,
}

/// Observations that are wrong unless one of some registrations is lost. They are judged at the
/// end, because a mount learns of its eviction only when it returns.
#[derive(Default)]
pub(super) struct Anomalies(RefCell<Vec<Anomaly>>);

impl Anomalies {
    pub(super) fn add(
        &self,
        name: &'static str,
        text: impl Display,
        involved: &[&Rc<Registration>],
    ) {
        let text = format!("at {:.6?}, {text}", kernel::now());
        let involved = involved.iter().copied().cloned().collect();
        self.0.borrow_mut().push(Anomaly { name, text, involved });
    }

    /// All mounts that are involved must have ended.
    pub(super) fn judge(&self) {
        for Anomaly { name, text, involved } in self.0.take() {
            if !involved.iter().any(|registration| registration.is_lost.get()) {
                trace::violation(name, text);
            }
        }
    }
}
