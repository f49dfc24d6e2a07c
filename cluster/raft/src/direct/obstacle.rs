//! Why a leader must leave its entries to the core for a while.

/// The label of a metric names each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The connection to a follower is broken or full.
    Link,
    /// A follower has not accepted an append.
    Answer,
    /// A follower lags behind.
    Lag,
    /// The lease has ended.
    Lease,
    /// The log has little room.
    Room,
}

impl Obstacle {
    pub(crate) const ALL: [Self; 5] =
        [Self::Link, Self::Answer, Self::Lag, Self::Lease, Self::Room];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Link => "link",
            Self::Answer => "answer",
            Self::Lag => "lag",
            Self::Lease => "lease",
            Self::Room => "room",
        }
    }
}
