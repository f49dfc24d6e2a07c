//! What a nebd may ask of the gateway for one volume. Pure: a hello in, the hello that may be said
//! out.
//!
//! Used by the porter's [`event_loop`](super::event_loop). Must not know: sockets.

use crate::config::ExportSettings;
use serde::{Deserialize, Serialize};
use spline_export::record::KnownSession;
use spline_link::{
    Accepted, FEATURE_CHANGES, FEATURE_FIRST_LINK, FEATURE_HOLDS, FEATURE_LEND, FEATURE_RING,
    FEATURE_SHARED, FEATURE_WAITS, Hello, Identity, Mode, VersionRange,
};
use spline_types::{Epoch, VolumeName};
use thiserror::Error;

/// The features of a migration's destination.
const MIGRATES: u64 = FEATURE_WAITS | FEATURE_CHANGES;
/// The features of this build. To a later gateway, another bit may mean another right.
const KNOWN: u64 =
    FEATURE_RING | FEATURE_LEND | FEATURE_HOLDS | FEATURE_SHARED | FEATURE_FIRST_LINK | MIGRATES;

/// The rights with which an export was started.
#[derive(Clone, Debug)]
pub struct Grant {
    pub(super) volume: VolumeName,
    pub(super) read_only: bool,
    pub(super) shared: bool,
    pub(super) force: bool,
    pub(super) migrate: bool,
    /// The volume that a block device shows already. Its supervisor lets no nebd change that.
    pub(super) known: Option<KnownSession>,
}

/// What the welcomes so far have made of a grant.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Used {
    /// The last session. Its volume is the only one from then on, whichever volume gets the name.
    session: Option<KnownSession>,
    /// The export has had the volume, so it may not take it from anybody any more.
    had_it: bool,
}

/// What a nebd has asked for, and a sound one never does.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub(super) enum GrantViolation {
    #[error("a volume that it was not started for")]
    Volume,
    #[error("another volume of the same name")]
    Identity,
    #[error("writing a read-only export")]
    Write,
    #[error("writing beside others without --shared")]
    Shared,
    #[error("taking the volume without --force")]
    Force,
    #[error("taking the volume over without --migrate")]
    Migrate,
    #[error("a file that is not its own")]
    File,
    #[error("something unknown")]
    Unknown,
}

impl Grant {
    /// The rights of `export`.
    pub fn of(export: &ExportSettings) -> Self {
        let ExportSettings { read_only, shared, force, migrate, known, .. } = *export;
        Self { volume: export.volume.clone(), read_only, shared, force, migrate, known }
    }

    /// The right to write a volume that nobody else has.
    pub const fn to_write(volume: VolumeName) -> Self {
        Self { volume, read_only: false, shared: false, force: false, migrate: false, known: None }
    }

    /// The hello to say instead of `hello`, which names this grant's volume. A right that is used
    /// up is left out instead of refused: a sound thread asks for it if it has not heard of another
    /// thread's welcome yet.
    pub(super) fn admit(&self, used: Used, mut hello: Hello) -> Result<Hello, GrantViolation> {
        let identity =
            used.session.or(self.known).and_then(|it| Identity::new(it.identity.0, it.identity.1));
        let asked = [
            (
                hello.versions != VersionRange::OURS || hello.features & !KNOWN != 0,
                GrantViolation::Unknown,
            ),
            (
                identity.zip(hello.identity).is_some_and(|(ours, asked)| ours != asked),
                GrantViolation::Identity,
            ),
            (!hello.read_only && self.read_only, GrantViolation::Write),
            (hello.features & FEATURE_SHARED != 0 && !self.shared, GrantViolation::Shared),
            (hello.force && !self.force, GrantViolation::Force),
            (hello.features & MIGRATES != 0 && !self.migrate, GrantViolation::Migrate),
        ];
        if let Some((_, overreach)) = asked.into_iter().find(|(is, _)| *is) {
            return Err(overreach);
        }

        hello.identity = identity.or(hello.identity);
        if self.volume.snapshot().is_some() && identity.is_none() {
            // A gateway opens a snapshot by its identity, whatever the name. That may come from an
            // earlier nebd, and be any snapshot's.
            (hello.mode, hello.identity) = (Mode::Open, None);
        }
        if let Some(session) = used.session.filter(|_| hello.features & MIGRATES != 0) {
            // The volume is taken from the source that the export has waited for, not from a later
            // holder.
            hello.mode = Mode::Resume { epoch: Epoch::new(session.epoch) };
        }
        if used.had_it {
            hello.force = false;
            hello.features &= !MIGRATES;
        }
        Ok(hello)
    }

    /// The use of this grant after `hello` was accepted.
    pub(super) fn welcomed(
        &self,
        used: Used,
        hello: &Hello,
        accepted: &Accepted,
    ) -> Result<Used, GrantViolation> {
        let session =
            KnownSession { epoch: accepted.epoch.get(), identity: accepted.identity.parts() };
        if used.session.is_some_and(|first| first.identity != session.identity) {
            return Err(GrantViolation::Identity);
        }
        let waits = accepted.features & FEATURE_WAITS != 0;
        if waits && used.had_it {
            // A slow welcome from before the takeover.
            return Ok(used);
        }
        // The link of NBD clients that only look at a guest's disk may not have taken the volume
        // for the guest.
        let has_it = !waits && hello.read_only == self.read_only;
        Ok(Used { session: Some(session), had_it: used.had_it || has_it })
    }
}
