//! What the leader knows of gateways from their heartbeats: the wrapping keys that they can load,
//! the old names that their exports use, and how far their moves are.
//!
//! Callers pass the time. Must never know: the log, generated types.

use super::gateway_location::GatewayLocation;
use spline_keys::KeyId;
use spline_metadata::moves::NamedMove;
use spline_metadata::record::keys::KnownKey;
use spline_metadata::record::{Gateway, Volume};
use spline_metadata::refusal::Refusal;
use spline_scheduler::roster::{Roster, Terms};
use spline_types::{TenantId, VolumeId, VolumeName};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A gateway that has missed about three heartbeats is down.
const DOWN_AFTER: Duration = Duration::from_secs(4);
/// For so long a gateway that is down may only be restarting, with guests that wait for it.
const RETURN_LIMIT: Duration = Duration::from_mins(10);
/// For so long a move leaves its volume alone after an export elsewhere has asked for it.
const YIELD_FOR: Duration = Duration::from_secs(5);
/// Most gateways: more than a cluster has hosts.
const GATEWAYS_MAX: usize = 4096;
/// Most gateways of a tenant's host. A further one replaces the one that was heard first.
const TENANT_HOST_GATEWAYS_MAX: usize = 4;

/// What a gateway says.
pub(crate) struct Heartbeat {
    pub gateway: Gateway,
    /// That of its host.
    pub tenant: TenantId,
    pub location: GatewayLocation,
    /// The rounds that it had seen when it looked at its exports, and at its keys.
    pub rounds: Rounds,
    /// Whether it can load each wrapping key, or why not.
    pub keys: BTreeMap<KeyId, Result<(), String>>,
    /// Names from before a move, and where each leads.
    pub aliases: BTreeMap<VolumeName, VolumeName>,
    /// By the id of the new copy.
    pub moves: BTreeMap<VolumeId, MoveProgress>,
}

/// Numbers that the leader raises when it needs a new report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rounds {
    pub exports: u64,
    pub keys: u64,
}

/// One move at its gateway.
pub(crate) struct MoveProgress {
    pub attempt: u32,
    pub stage: MoveStage,
    pub done_bytes: u64,
    /// Otherwise the volume is open only for the move.
    pub has_exports: bool,
}

/// How a move goes on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum MoveStage {
    /// With the reason.
    Waiting(String),
    Copying,
    /// With the reason.
    Failed(String),
}

/// What the leader has noted about one move.
#[derive(Clone, Copy)]
struct MoveNotes {
    /// When it was last seen copying, or first seen at all.
    advanced: Instant,
    /// When an export on another gateway last asked for its volume.
    wanted: Option<Instant>,
}

/// The gateways of one leadership.
pub(crate) struct GatewayRegistry {
    rounds: Rounds,
    members: Roster<(String, Option<String>), Heartbeat>,
    moves: BTreeMap<VolumeId, MoveNotes>,
}

impl GatewayRegistry {
    /// `first_round` must differ from the rounds of earlier leaders.
    pub(crate) fn new(first_round: u64, now: Instant) -> Self {
        let rounds = Rounds { exports: first_round, keys: first_round };
        let terms = Terms {
            down_after: DOWN_AFTER,
            forgotten_after: RETURN_LIMIT,
            members_max: GATEWAYS_MAX,
        };
        Self { rounds, members: Roster::new(terms, now), moves: BTreeMap::new() }
    }

    /// Whether live gateways may not have found this leader yet.
    pub(crate) fn is_starting(&self, now: Instant) -> bool {
        self.members.is_starting(now)
    }

    pub(crate) fn hear(&mut self, heartbeat: Heartbeat, now: Instant) -> Result<(), Refusal> {
        let key = (heartbeat.gateway.id.clone(), heartbeat.gateway.place.clone());
        if self.members.get(&key).is_none() {
            self.members.forget_silent(now);
            self.make_room(&heartbeat);
        }

        for (copy, _) in heartbeat.moves.iter().filter(|(_, it)| it.stage == MoveStage::Copying) {
            self.moves.entry(*copy).and_modify(|notes| notes.advanced = now);
        }
        let full =
            |_| Refusal::no_space(format!("too many gateways, stop some: limit={GATEWAYS_MAX}"));
        self.members.hear(key, heartbeat, now).map_err(full)
    }

    /// Tenants may invent gateways, so theirs give way where a limit is reached.
    fn make_room(&mut self, new: &Heartbeat) {
        if !new.tenant.is_operator() {
            let is_beside = |it: &Heartbeat| it.location.host == new.location.host;
            self.keep_below(TENANT_HOST_GATEWAYS_MAX, |it| {
                it.tenant == new.tenant && is_beside(it)
            });
            self.keep_below(GATEWAYS_MAX / 4, |it| it.tenant == new.tenant);
            self.keep_below(GATEWAYS_MAX / 4 * 3, |it| !it.tenant.is_operator());
        }
    }

    /// Forgets the gateway of a group that was heard first, if the group has `limit` members.
    fn keep_below(&mut self, limit: usize, is_in_group: impl Fn(&Heartbeat) -> bool) {
        let group = || self.members.all().filter(|(_, it)| is_in_group(it)).map(|(key, _)| key);
        if group().count() >= limit
            && let Some(key) = group().min_by_key(|key| self.members.heard(key)).cloned()
        {
            self.members.remove(&key);
        }
    }

    pub(crate) const fn rounds(&self) -> Rounds {
        self.rounds
    }

    /// Asks all gateways to report their exports again. Returns the round of those reports.
    pub(crate) const fn next_export_round(&mut self) -> u64 {
        self.rounds.exports += 1;
        self.rounds.exports
    }

    /// Likewise for their keys.
    pub(crate) const fn next_key_round(&mut self) -> u64 {
        self.rounds.keys += 1;
        self.rounds.keys
    }

    /// Whether a gateway has seen this round or a later one of this leader.
    pub(crate) fn has_seen(&self, seen: u64, round: u64) -> bool {
        (round..=self.rounds.exports.max(self.rounds.keys)).contains(&seen)
    }

    /// The last heartbeats of the gateways that are up.
    pub(crate) fn live(&self, now: Instant) -> impl Iterator<Item = &Heartbeat> {
        self.members.live(now)
    }

    /// Also those of the gateways that may be restarting.
    pub(crate) fn recent(&self, now: Instant) -> impl Iterator<Item = &Heartbeat> {
        self.members.heard_within(RETURN_LIMIT, now)
    }

    /// Begins to note the moves that are new, and forgets those that have ended.
    pub(crate) fn follow_moves(&mut self, copies: impl Iterator<Item = VolumeId>, now: Instant) {
        let new = MoveNotes { advanced: now, wanted: None };
        self.moves = copies.map(|id| (id, self.moves.get(&id).copied().unwrap_or(new))).collect();
    }

    /// For how long a move has not been seen copying.
    pub(crate) fn idle_for(&self, copy: VolumeId, now: Instant) -> Duration {
        self.moves.get(&copy).map_or(Duration::ZERO, |notes| now - notes.advanced)
    }

    /// Whether the source of a move is open only for that move.
    pub(crate) fn is_held_by_move(&self, named: NamedMove<'_>, now: Instant) -> bool {
        let holder = named.source.session.as_ref().and_then(|it| self.of(&it.gateway, now));
        holder.and_then(|it| it.moves.get(&named.copy.id)).is_some_and(|it| !it.has_exports)
    }

    /// Has a move give its source back, because an export on another gateway needs that.
    pub(crate) fn interrupt(&mut self, copy: VolumeId, now: Instant) {
        self.moves.entry(copy).or_insert(MoveNotes { advanced: now, wanted: None }).wanted =
            Some(now);
    }

    /// The gateway that is to make a move, or why there is none.
    ///
    /// That is the gateway that last had the volume: a guest may wait for it to return, and would
    /// lose the volume to any other. Only a volume that was closed when the operator asked may go
    /// to another gateway.
    pub(crate) fn mover(&self, named: NamedMove<'_>, now: Instant) -> Result<&Heartbeat, String> {
        let NamedMove { source, copy, replacement } = named;
        let wanted = self.moves.get(&copy.id).and_then(|notes| notes.wanted);
        if wanted.is_some_and(|at| now < at + YIELD_FOR) && !self.has_exports(named, now) {
            return Err("an export is opening the volume".to_owned());
        }

        let has_keys = |it: &&Heartbeat| [source, copy].iter().all(|volume| it.can_unlock(volume));
        let is_free = replacement.closed_at == Some(source.epoch.get());
        if let Some(last) = source.run.as_ref().map(|run| &run.gateway) {
            // A command that writes a volume itself has no place, and no guest.
            let is_unheard = last.place.is_some() && now < self.members.started() + RETURN_LIMIT;
            let may_return = is_unheard || self.recent(now).any(|it| it.gateway.is(last));
            match self.of(last, now) {
                Some(gateway) if has_keys(&gateway) => return Ok(gateway),
                Some(_) if is_free => {}
                Some(_) => {
                    return Err(format!("gateway {} lacks a key, see spline key ls", last.id));
                }
                None if is_free && !may_return => {}
                None => {
                    return Err(format!(
                        "gateway {} had the volume last, and does not report; start it, or export \
                         the volume on another host",
                        last.id
                    ));
                }
            }
        }

        let reaches = |it: &&Heartbeat| it.tenant.is_operator() || it.tenant == source.id.tenant();
        let able = Vec::from_iter(self.live(now).filter(reaches).filter(has_keys));
        let turn = copy.id.get().checked_rem(able.len() as u64);
        let none = || "no gateway reports that has the keys of both copies".to_owned();
        turn.map(|turn| able[turn as usize]).ok_or_else(none)
    }

    /// Whether an export has the source of a move open.
    pub(crate) fn has_exports(&self, named: NamedMove<'_>, now: Instant) -> bool {
        let holder = named.source.session.as_ref().and_then(|it| self.of(&it.gateway, now));
        holder.and_then(|it| it.moves.get(&named.copy.id)).is_some_and(|it| it.has_exports)
    }

    /// The last heartbeat of a gateway that is up.
    pub(crate) fn of(&self, gateway: &Gateway, now: Instant) -> Option<&Heartbeat> {
        self.members.get_live(&(gateway.id.clone(), gateway.place.clone()), now)
    }
}

impl Heartbeat {
    /// Why the gateway can not load a wrapping key. `None` also if it has not tried yet.
    pub(crate) fn key_error(&self, key: KeyId) -> Option<&str> {
        self.keys.get(&key)?.as_ref().err().map(String::as_str)
    }

    /// Whether the gateway may have to open volumes under this key: it belongs to the key's tenant,
    /// or has another of that tenant's keys.
    pub(crate) fn needs_key(&self, key: &KnownKey, all: &[KnownKey]) -> bool {
        let has = |it: &KnownKey| self.keys.get(&it.public.id()) == Some(&Ok(()));
        self.tenant == key.tenant || all.iter().any(|it| it.tenant == key.tenant && has(it))
    }

    fn can_unlock(&self, volume: &Volume) -> bool {
        let key = volume.attributes.encryption.key();
        key.is_none_or(|key| self.keys.get(&key.wrapping_id) == Some(&Ok(())))
    }
}
