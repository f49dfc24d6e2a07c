//! Takes an image for this gateway, and gives it back (`one_writer`).
//!
//! Ceph's exclusive lock keeps other clients from writing. It must be taken explicitly: a lock that
//! the library takes by itself goes to whoever asks next. Taking a dead client's lock makes Ceph
//! refuse everything that is left of that client, so that nothing of it arrives late
//! (`no_late_duplicate`). The image's [record](super::session_record) tells whether somebody else
//! had the image meanwhile.
//!
//! Everything here blocks.

use super::client_file::{ClientFile, ClientOrigin};
use super::connections::{OpenImage, refused};
use super::session_record::{self, Record, State};
use crate::engine::{OpenError, OpenOptions};
use prometheus_client::metrics::counter::Counter;
use spline_link::Identity;
use spline_rbd::{Errno, Owner, RbdError};
use spline_types::{Epoch, VolumeName};
use tracing::{info, warn};

/// Who takes images.
pub(super) struct Holder {
    pub(super) client_file: std::sync::Arc<ClientFile>,
    /// The gateway's id.
    pub(super) gateway: String,
    /// Counts the sources of migrations that did not release an image.
    pub(super) blocklisted: Counter,
}

/// What is known of an image before it is taken.
#[derive(Clone, PartialEq, Eq, Debug)]
struct LockState {
    owner: Option<(Owner, ClientOrigin)>,
    /// The owner still has the image open, or has died within the last half minute.
    is_watched: bool,
    last: Option<Record>,
    /// The last session has given the image back.
    is_closed: bool,
}

/// How to take it.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Plan {
    /// Take the lock away from this client first.
    from: Option<Owner>,
    /// The session before.
    last: Epoch,
    epoch: Epoch,
    since: Epoch,
}

/// Another client has the image.
#[derive(Clone, PartialEq, Eq, Debug)]
struct InUse(Owner);

impl LockState {
    fn plan(self, nonce: &str, force: bool) -> Result<Plan, InUse> {
        let ours = self.last.as_ref().filter(|last| last.nonce == nonce);
        let (from, goes_on) = match self.owner {
            // If an earlier process of this gateway did not close the image, it must still have the
            // lock. Otherwise somebody took it.
            None => (None, ours.is_some() && self.is_closed),
            Some((owner, ClientOrigin::Before | ClientOrigin::Ours)) => {
                (Some(owner), ours.is_some())
            }
            Some((owner, ClientOrigin::Foreign)) if force => (Some(owner), false),
            Some((owner, ClientOrigin::Foreign)) if self.is_watched => return Err(InUse(owner)),
            // It is dead, and the library takes its lock.
            Some((_, ClientOrigin::Foreign)) => (None, false),
        };
        let last = self.last.as_ref().map_or(Epoch::new(0), |last| last.epoch);
        let epoch = Epoch::new(last.get() + 1);
        let since = ours.filter(|_| goes_on).map_or(epoch, |last| last.since);
        Ok(Plan { from, last, epoch, since })
    }

    /// The first session of the run that an export resumes after a crash of its host. The reboot
    /// has replaced the nonce, but while the run's client has the lock, nobody else has had it.
    fn run_before_reboot(&self, gateway: &str, resumes: Option<Epoch>) -> Option<Epoch> {
        let (last, resumed) = (self.last.as_ref()?, resumes?);
        let Some((owner, ClientOrigin::Foreign)) = &self.owner else { return None };
        let is_resumed = last.gateway == gateway && (last.since..=last.epoch).contains(&resumed);
        (is_resumed && owner.0 == last.client).then_some(last.since)
    }
}

impl Holder {
    /// Takes an image. Images in `without_lock` have no lock, so only gateways of Spline respect
    /// one another.
    ///
    /// # Errors
    /// `Held` if another client has it, or had it since the session that nebd resumes.
    pub(super) fn take(
        &self,
        opened: &OpenImage,
        volume: &VolumeName,
        image: Identity,
        options: &OpenOptions,
        without_lock: bool,
    ) -> Result<Record, OpenError> {
        let failed = |error| refused(volume.as_str(), &error);
        let last = self.last(opened, volume)?;

        let plan = if without_lock {
            self.plan_without_lock(volume, last.clone(), options.force)?
        } else {
            let owner = opened.image.owner().map_err(failed)?;
            let watchers = opened.image.watchers().map_err(failed)?;
            let is_watched = owner
                .as_ref()
                .is_some_and(|owner| watchers.iter().any(|one| one.address == owner.0));
            let is_closed =
                last.as_ref().is_some_and(|last| self.client_file.is_released(image, last.epoch));
            let owner = owner.map(|owner| (owner.clone(), self.client_file.origin_of(&owner.0)));
            let lock_state = LockState { owner, is_watched, last: last.clone(), is_closed };
            let run = lock_state.run_before_reboot(&self.gateway, options.resumes);
            if run.is_some() && is_watched && !options.force {
                return Err(OpenError::Unavailable(format!(
                    "waiting for the lock that this host had before it was rebooted: \
                     volume={volume}"
                )));
            }

            let plan = lock_state
                .plan(self.client_file.nonce(), options.force)
                .map_err(|InUse(owner)| in_use(volume, &owner))?;
            Plan { since: run.unwrap_or(plan.since), ..plan }
        };

        if let Some(resumed) =
            options.resumes.filter(|resumed| *resumed < plan.since && !options.read_only)
        {
            return Err(OpenError::Held(format!(
                "another client has had the image in the meantime, unanswered writes are not \
                 carried out: volume={volume} resumed_epoch={resumed} run_since={}",
                plan.since
            )));
        }

        if without_lock {
            if let Some(last) = last.filter(|_| plan.from.is_some()) {
                self.fence(opened, &last, &plan).map_err(failed)?;
            }
        } else {
            if let Some(owner) = &plan.from {
                info!(%volume, client = owner.0, "takes the image's lock away from a client");
                if plan.since < plan.epoch {
                    // Should this process die before it has the lock, the next one finds none, and
                    // nobody else has had it.
                    self.client_file.note(image, plan.last, false);
                }
                break_lock(opened, owner).map_err(failed)?;
            }
            opened.image.lock().map_err(failed)?;
            if self.last(opened, volume)?.is_some_and(|last| last.epoch != plan.last) {
                return Err(OpenError::Unavailable(format!(
                    "another gateway has just had the image, try again: volume={volume}"
                )));
            }
        }

        let state = if without_lock { State::Open } else { State::Locked };
        self.begin(opened, image, plan.epoch, plan.since, state).map_err(failed)
    }

    /// Stores a new session with an image that has been taken.
    pub(super) fn begin(
        &self,
        opened: &OpenImage,
        image: Identity,
        epoch: Epoch,
        since: Epoch,
        state: State,
    ) -> Result<Record, RbdError> {
        let record = self.record(epoch, since, state, opened.connection.address());
        self.client_file.note(image, record.epoch, true);
        super::takeover_notes::offer(opened, epoch)?;
        self.store(opened, &record)?;
        Ok(record)
    }

    /// The image's last session.
    pub(super) fn last(
        &self,
        opened: &OpenImage,
        volume: &VolumeName,
    ) -> Result<Option<Record>, OpenError> {
        let text = opened
            .image
            .metadata(session_record::KEY)
            .map_err(|error| refused(volume.as_str(), &error))?;
        let last = text.map(|text| text.parse::<Record>()).transpose();
        last.map_err(|error| OpenError::NotFound(format!("volume={volume}: {error}")))
    }

    /// Without a lock only the record tells who has the image.
    fn plan_without_lock(
        &self,
        volume: &VolumeName,
        last: Option<Record>,
        force: bool,
    ) -> Result<Plan, OpenError> {
        let open = last.as_ref().filter(|last| !matches!(last.state, State::Closed | State::Moved));
        let owner = open.map(|last| (Owner(last.client.clone()), self.origin_of(last)));
        let lock_state = LockState { owner, is_watched: true, last, is_closed: true };
        lock_state
            .plan(self.client_file.nonce(), force)
            .map_err(|InUse(owner)| in_use(volume, &owner))
    }

    /// Blocklists the client of the `last` session of an image without a lock.
    fn fence(&self, opened: &OpenImage, last: &Record, plan: &Plan) -> Result<(), RbdError> {
        let fence = || opened.connection.client().fence(&last.client);
        if self.origin_of(last) == ClientOrigin::Before {
            // The client is dead. Storing a record first would wait five seconds for it, because
            // librbd notifies all watchers.
            return fence();
        }
        // The fenced gateway reconnects at once and reads the record, so the new session is stored
        // before the fence. The record keeps the old client's address: if this process dies in
        // between, the next one can still fence that client.
        self.store(opened, &self.record(plan.epoch, plan.since, State::Open, &last.client))?;
        fence().or_else(|error| self.store(opened, last).and(Err(error)))
    }

    fn record(&self, epoch: Epoch, since: Epoch, state: State, client: &str) -> Record {
        let (nonce, gateway) = (self.client_file.nonce().to_owned(), self.gateway.clone());
        Record { epoch, since, state, client: client.to_owned(), nonce, gateway }
    }

    fn origin_of(&self, last: &Record) -> ClientOrigin {
        let is_ours = last.nonce == self.client_file.nonce()
            && self.client_file.origin_of(&last.client) != ClientOrigin::Foreign;
        if is_ours { ClientOrigin::Before } else { ClientOrigin::Foreign }
    }

    fn store(&self, opened: &OpenImage, record: &Record) -> Result<(), RbdError> {
        opened.image.set_metadata(session_record::KEY, &record.to_string())
    }

    /// Gives an image back. Every request has ended.
    pub(super) fn give_back(
        &self,
        opened: &OpenImage,
        volume: &VolumeName,
        image: Identity,
        record: &Record,
    ) {
        // First, because a crash after it leaves the lock to a client that the next process knows.
        self.client_file.note(image, record.epoch, false);
        let given_back = match record.state {
            State::Locked => opened.image.unlock(),
            State::Open | State::Closed | State::Moved => {
                self.store(opened, &Record { state: State::Closed, ..record.clone() })
            }
        };
        if let Err(error) = given_back {
            warn!(%volume, %error, "image can not be given back");
            // The lock may have been taken away before.
            self.client_file.note(image, record.epoch, true);
        }
    }

    /// Keeps older gateways, which do not read the record of a move, away from its source.
    pub(super) fn mark_moved(&self, opened: &OpenImage, volume: &VolumeName, record: &Record) {
        if let Err(error) = self.store(opened, &Record { state: State::Moved, ..record.clone() }) {
            warn!(%volume, %error, "image has moved, but a gateway of an older build may serve it");
        }
    }

    /// Goes on with a session through another client, to which the one before has given the image
    /// back, or which was blocklisted. Returns false if somebody else has had the image meanwhile.
    pub(super) fn go_on(
        &self,
        opened: &OpenImage,
        image: Identity,
        record: &Record,
    ) -> Result<bool, RbdError> {
        if record.state != State::Locked {
            if !is_last(opened, record)? {
                return Ok(false);
            }
            // Without a lock, others go by the record, and the next process fences this client by
            // it.
            let client = opened.connection.address().to_owned();
            return self.store(opened, &Record { client, ..record.clone() }).map(|()| true);
        }

        match opened.image.owner()? {
            None if self.client_file.is_released(image, record.epoch) => {}
            None => return Ok(false),
            Some(owner) => match self.client_file.origin_of(&owner.0) {
                ClientOrigin::Foreign => return Ok(false),
                // Another attempt of this process is not over yet.
                ClientOrigin::Ours if owner.0 != opened.connection.address() => {
                    return Err(RbdError::Call { call: "rbd_lock_acquire", errno: Errno::AGAIN });
                }
                ClientOrigin::Ours => {}
                ClientOrigin::Before => {
                    self.client_file.note(image, record.epoch, false);
                    break_lock(opened, &owner)?;
                }
            },
        }

        opened.image.lock()?;
        self.client_file.note(image, record.epoch, true);
        // Somebody may have had the lock for a moment. After an error the image is closed, which
        // gives the lock back.
        is_last(opened, record).inspect_err(|_| self.client_file.note(image, record.epoch, false))
    }
}

/// Whether no other session has begun after this one.
fn is_last(opened: &OpenImage, session: &Record) -> Result<bool, RbdError> {
    let last =
        opened.image.metadata(session_record::KEY)?.and_then(|text| text.parse::<Record>().ok());
    Ok(last.is_some_and(|last| last.epoch == session.epoch && last.nonce == session.nonce))
}

/// Takes the lock away from a client, unless it has lost the lock already.
pub(super) fn break_lock(opened: &OpenImage, owner: &Owner) -> Result<(), RbdError> {
    match opened.image.break_lock(owner) {
        Err(RbdError::Call { errno: Errno::NOENT, .. }) => Ok(()),
        broken => broken,
    }
}

fn in_use(volume: &VolumeName, owner: &Owner) -> OpenError {
    OpenError::Held(format!(
        "another Ceph client has the image: volume={volume} client={}; stop the virtual machine \
         or program there; if it has just died, try again in half a minute; --force takes the \
         image away from it",
        owner.0
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OURS: &str = "a";

    fn record(nonce: &str) -> Option<Record> {
        let (client, gateway, state) = ("client".to_owned(), "id".to_owned(), State::Locked);
        Some(Record {
            epoch: Epoch::new(7),
            since: Epoch::new(5),
            state,
            client,
            nonce: nonce.into(),
            gateway,
        })
    }

    fn plan(lock_state: LockState, force: bool) -> Option<(bool, u64, u64)> {
        let plan = lock_state.plan(OURS, force).ok()?;
        Some((plan.from.is_some(), plan.epoch.get(), plan.since.get()))
    }

    fn locked(origin_of: ClientOrigin, is_watched: bool, last: Option<Record>) -> LockState {
        LockState {
            owner: Some((Owner("client".into()), origin_of)),
            is_watched,
            last,
            is_closed: false,
        }
    }

    #[test]
    fn a_session_goes_on_unless_somebody_else_may_have_written() {
        let free = |last, is_closed| LockState { owner: None, is_watched: false, last, is_closed };
        assert_eq!(plan(free(None, false), false), Some((false, 1, 1)), "a new image");
        assert_eq!(plan(free(record(OURS), true), false), Some((false, 8, 5)), "closed by us");
        assert_eq!(plan(free(record(OURS), false), false), Some((false, 8, 8)), "taken from us");
        assert_eq!(plan(free(record("b"), true), false), Some((false, 8, 8)), "closed elsewhere");
        assert_eq!(
            plan(locked(ClientOrigin::Before, true, record(OURS)), false),
            Some((true, 8, 5)),
            "killed"
        );
        let taking = locked(ClientOrigin::Before, true, record("b"));
        assert_eq!(plan(taking, false), Some((true, 8, 8)), "killed while taking it");
    }

    #[test]
    fn a_living_client_keeps_the_image_unless_it_is_forced() {
        let lock_state = |is_watched| locked(ClientOrigin::Foreign, is_watched, record(OURS));
        assert_eq!(plan(lock_state(true), false), None);
        assert_eq!(plan(lock_state(true), true), Some((true, 8, 8)));
        assert_eq!(plan(lock_state(false), false), Some((false, 8, 8)), "a dead one");
    }

    #[test]
    fn a_run_outlasts_a_reboot_only_while_its_client_has_the_lock() {
        let last = "1 epoch=7 since=5 state=locked client=old place=a gateway=g";
        let run = |owner: Option<&str>, gateway: &str, resumes: Option<u64>| {
            let state = LockState {
                owner: owner.map(|client| (Owner(client.to_owned()), ClientOrigin::Foreign)),
                is_watched: false,
                last: last.parse().ok(),
                is_closed: false,
            };
            state.run_before_reboot(gateway, resumes.map(Epoch::new))
        };
        assert_eq!(run(Some("old"), "g", Some(6)), Some(Epoch::new(5)));
        assert_eq!(run(Some("old"), "g", Some(4)), None, "an earlier run");
        assert_eq!(run(Some("old"), "g", None), None, "a new export");
        assert_eq!(run(Some("old"), "h", Some(6)), None, "another host");
        assert_eq!(run(Some("other"), "g", Some(6)), None, "another program has it");
        assert_eq!(run(None, "g", Some(6)), None, "another program may have had it");
    }
}
