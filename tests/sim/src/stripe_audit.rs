//! Checks `fragments_before_finish` by the events of the chunkservers. A guest sees the harm only
//! if two more fragments are lost in time.

use crate::{coverage, trace};
use spline_types::coding::SHARDS;
use spline_types::lock::Mutex;
use std::collections::BTreeSet;
use std::fmt::Debug;
use tracing::Event;
use tracing::field::{Field, Visit};

pub(crate) use spline_chunkserver::shards::AUDIT as TARGET;

static STORED: Mutex<BTreeSet<Fields>> = Mutex::new(BTreeSet::new());

#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct Fields {
    stripe: u64,
    /// The one that is durable; `None` if the stripe is about to be named.
    fragment: Option<u64>,
}

impl Visit for Fields {
    fn record_u64(&mut self, field: &Field, value: u64) {
        match field.name() {
            "stripe" => self.stripe = value,
            _ => self.fragment = Some(value),
        }
    }

    fn record_debug(&mut self, _: &Field, _: &dyn Debug) {}
}

pub(crate) fn note(event: &Event<'_>) {
    let mut fields = Fields::default();
    event.record(&mut fields);
    if fields.fragment.is_some() {
        STORED.lock().insert(fields);
        return;
    }

    let stripe = fields.stripe;
    let stored = STORED.lock().range(fields..).take_while(|it| it.stripe == stripe).count();
    if stored < SHARDS {
        trace::violation("fragments_before_finish", format!("{stripe:016x} has {stored}"));
    }
    coverage::add("check.finished_stripe", 1);
}
