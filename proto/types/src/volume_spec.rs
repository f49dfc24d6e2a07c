//! The description of a new volume, and the one rule for "it exists, and is the same". Whoever
//! repeats a request to create a volume asks [`VolumeSpec::first_difference`].

use crate::{
    BlockSize, ByteSize, LabelChange, Labels, OnUnavailable, PoolName, VolumeKind, VolumeLimits,
};

/// What a caller asks for. What is missing gets its default in a new volume, and fits any volume
/// that exists.
#[derive(Clone, Debug, Default)]
pub struct VolumeSpec {
    /// By default a block volume.
    pub kind: Option<VolumeKind>,
    /// An empty volume needs one.
    pub size: Option<ByteSize>,
    /// By default 512 bytes.
    pub block_size: Option<BlockSize>,
    /// By default requests wait.
    pub on_unavailable: Option<OnUnavailable>,
    /// By default none.
    pub limits: Option<VolumeLimits>,
    /// What clones and restores may get too.
    pub attributes: Attributes,
}

/// What a new volume gets, however it is made.
#[derive(Clone, Debug, Default)]
pub struct Attributes {
    /// Its pool. Without one that is `default`, or the pool of a clone's source.
    pub pool: Option<PoolName>,
    /// Its labels. A volume that exists may have more.
    pub labels: Vec<LabelChange>,
    /// It must be encrypted, whatever its pool says. A plain source is refused.
    pub encrypt: bool,
}

/// A volume that exists.
#[derive(Clone, Copy, Debug)]
pub struct ExistingVolume<'a> {
    /// `None` if this build does not know its kind.
    pub kind: Option<VolumeKind>,
    /// Its size.
    pub size: ByteSize,
    /// Its block size, bytes.
    pub block_bytes: u32,
    /// `None` if this build does not know its policy.
    pub on_unavailable: Option<OnUnavailable>,
    /// Its limits.
    pub limits: VolumeLimits,
    /// The name of its pool.
    pub pool: &'a str,
    /// Its labels.
    pub labels: &'a Labels,
    /// It is encrypted.
    pub is_encrypted: bool,
}

impl VolumeSpec {
    /// An empty volume with all defaults.
    pub fn of_size(size: ByteSize) -> Self {
        Self { size: Some(size), ..Self::default() }
    }

    /// The first property in which a volume is not as asked for, as it reads after "differs in".
    pub fn first_difference(&self, found: &ExistingVolume<'_>) -> Option<&'static str> {
        let Attributes { pool, labels, encrypt } = &self.attributes;
        let labelled = LabelChange::apply(labels, found.labels.clone());
        let differences = [
            ("kind", self.kind.is_some_and(|it| Some(it) != found.kind)),
            ("size", self.size.is_some_and(|it| it != found.size)),
            ("block size", self.block_size.is_some_and(|it| it.bytes() != found.block_bytes)),
            ("pool", pool.as_ref().is_some_and(|it| it.as_str() != found.pool)),
            ("encryption", *encrypt && !found.is_encrypted),
            (
                "on-unavailable",
                self.on_unavailable.is_some_and(|it| Some(it) != found.on_unavailable),
            ),
            ("limits", self.limits.is_some_and(|it| it != found.limits)),
            ("labels", !labelled.is_ok_and(|all| all == *found.labels)),
        ];
        differences.into_iter().find(|(_, differs)| *differs).map(|(what, _)| what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_asked_for_can_differ() {
        let label = |text| vec![LabelChange::setting(text).expect("a label")];
        let labels = LabelChange::apply(&label("env=prod"), Labels::new()).expect("fits");
        let found = ExistingVolume {
            kind: Some(VolumeKind::Block),
            size: ByteSize(4096),
            block_bytes: 512,
            on_unavailable: Some(OnUnavailable::Wait),
            limits: VolumeLimits::NONE,
            pool: "fast",
            labels: &labels,
            is_encrypted: false,
        };
        let difference = |change: &dyn Fn(&mut VolumeSpec)| {
            let mut spec = VolumeSpec::default();
            change(&mut spec);
            spec.first_difference(&found)
        };

        assert_eq!(difference(&|_| {}), None);
        assert_eq!(difference(&|it| it.kind = Some(VolumeKind::FileSystem)), Some("kind"));
        assert_eq!(difference(&|it| it.attributes.labels = label("env=prod")), None);
        assert_eq!(difference(&|it| it.attributes.labels = label("env=test")), Some("labels"));
        assert_eq!(difference(&|it| it.size = Some(ByteSize(8192))), Some("size"));
        assert_eq!(difference(&|it| it.block_size = Some(BlockSize::B4096)), Some("block size"));
        assert_eq!(difference(&|it| it.attributes.pool = "slow".parse().ok()), Some("pool"));
        assert_eq!(difference(&|it| it.attributes.encrypt = true), Some("encryption"));
        assert_eq!(difference(&|it| it.limits = "iops=50".parse().ok()), Some("limits"));
        let fails = "fail-after:60".parse().ok();
        assert_eq!(difference(&|it| it.on_unavailable = fails), Some("on-unavailable"));
    }
}
