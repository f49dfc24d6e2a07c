//! The flags for pools and labels.

use spline_admin::volumes::Attributes;
use spline_types::{LabelChange, LabelSelector, PoolName};

/// What every new volume may get.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct AttributeFlags {
    /// The pool for the new volume (default: the pool named default; for a clone, that of its
    /// source)
    #[arg(long, value_name = "NAME")]
    pool: Option<PoolName>,
    #[command(flatten)]
    labels: LabelFlags,
    /// Encrypt it, also if its pool does not; see spline key. A clone or a restore is encrypted if
    /// its source is, and this refuses a plain source
    #[arg(long)]
    encrypt: bool,
}

impl AttributeFlags {
    pub(crate) fn get(&self) -> Attributes {
        Attributes {
            pool: self.pool.clone(),
            labels: self.labels.labels.clone(),
            encrypt: self.encrypt,
        }
    }
}

/// The labels of something new.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct LabelFlags {
    /// Give it labels; several times, or separated by commas
    #[arg(
        long = "label",
        value_name = "KEY=VALUE",
        value_delimiter = ',',
        value_parser = LabelChange::setting
    )]
    pub(crate) labels: Vec<LabelChange>,
}

/// The labels by which a list is filtered.
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct SelectorFlags {
    /// Only those with this label: KEY=VALUE, KEY!=VALUE, KEY or !KEY. Several, also separated by
    /// commas, must all hold
    #[arg(long = "label", short = 'l', value_name = "SELECTOR", value_delimiter = ',')]
    pub(crate) selectors: Vec<LabelSelector>,
}
