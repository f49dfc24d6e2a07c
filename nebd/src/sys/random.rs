//! Random names, without a library.

use spline_link::InstanceId;
use std::hash::{BuildHasher, Hasher, RandomState};

/// A random name for a link: a new hasher is keyed at random.
pub(crate) fn random_instance() -> InstanceId {
    InstanceId(RandomState::new().build_hasher().finish())
}
