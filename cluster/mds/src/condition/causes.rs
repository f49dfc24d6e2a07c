//! Puts each warning below its cause, so that one dead host is one entry of the status. Pure.
//!
//! A warning says which sources it explains, and from which it follows. It is an effect only if all
//! of those are explained. Otherwise something else is wrong too, and it keeps its own remedy.

use super::{Condition, Kind, Severity, Warning};
use spline_metadata::record::operations::Mute;
use spline_types::ChunkserverId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Something that is away.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Source {
    Disk(ChunkserverId),
    /// By a name or an IP address.
    Host(String),
    /// For a warning that can not tell the host.
    SomeHost,
    /// A chunkserver that could take the replicas of lost ones.
    Replacement,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Explanation {
    pub sources: BTreeSet<Source>,
    pub problem: String,
    pub next_step: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Effect {
    pub sources: BTreeSet<Source>,
    /// Without a remedy.
    pub text: String,
}

/// An entry of the status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Cause {
    /// Stays the same while the cause lasts. It needs no quotes in a shell.
    pub id: String,
    pub kind: Kind,
    /// The worst of itself and its effects.
    pub severity: Severity,
    pub text: String,
    pub effects: Vec<Warning>,
    /// Empty if `text` has it.
    pub next_step: String,
    /// The rest of its mute.
    pub muted_for: Duration,
    sources: BTreeSet<Source>,
}

impl Cause {
    fn of(warning: &Warning) -> Self {
        let alone = Self {
            id: id_of(warning),
            kind: warning.kind,
            severity: warning.kind.severity(),
            text: warning.text.clone(),
            effects: Vec::new(),
            next_step: String::new(),
            muted_for: Duration::ZERO,
            sources: BTreeSet::new(),
        };
        match warning.explanation.clone() {
            Some(Explanation { sources, problem, next_step }) => {
                Self { sources, text: problem, next_step, ..alone }
            }
            None => alone,
        }
    }
}

impl Condition {
    /// The causes, the critical ones first.
    pub(crate) fn causes(&self, mutes: &BTreeMap<String, Mute>, now_ms: u64) -> Vec<Cause> {
        // A chunkserver that is down is a cause, unless its host is.
        let mut warnings = Vec::from_iter(&self.warnings);
        warnings.sort_by_key(|it| (it.explanation.is_none(), it.effect.is_some()));

        let mut causes = Vec::<Cause>::new();
        for warning in warnings {
            match warning.effect.as_ref().and_then(|it| Some((it, cause_of(it, &causes)?))) {
                Some((effect, at)) => {
                    let (cause, kind) = (&mut causes[at], warning.kind);
                    cause.severity = cause.severity.max(kind.severity());
                    cause.effects.push(Warning::new(kind, String::new(), effect.text.clone()));
                }
                None => causes.push(Cause::of(warning)),
            }
        }

        for cause in &mut causes {
            let own = [cause.id.as_str(), cause.kind.name()].map(|id| mutes.get(id));
            let fits = |mute: &&Mute| mute.is_critical || cause.severity != Severity::Critical;
            let left = own.into_iter().flatten().filter(fits).map(|mute| mute.left(now_ms));
            cause.muted_for = left.max().unwrap_or_default();
        }
        causes.sort_by_key(|cause| Reverse(cause.severity));
        causes
    }
}

/// The position of the first cause that has a part in an effect, if the causes explain all of it.
fn cause_of(effect: &Effect, causes: &[Cause]) -> Option<usize> {
    let position = |source| causes.iter().position(|cause| cause.sources.contains(source));
    effect.sources.iter().map(position).min().flatten()
}

fn id_of(warning: &Warning) -> String {
    const SUBJECT_CHARS_MAX: usize = 100;
    let words =
        warning.subject.split(|it: char| !it.is_ascii_alphanumeric() && !"._-/".contains(it));
    let subject = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    match subject.is_empty() {
        true => warning.kind.name().to_owned(),
        false => format!("{}:{subject:.SUBJECT_CHARS_MAX$}", warning.kind.name()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::condition::Writes;

    fn disk(id: u32) -> Source {
        Source::Disk(ChunkserverId::new(id))
    }

    /// Host `a` is down with disk 1, and copysets lack `missing`.
    fn condition(kind: Kind, missing: &[u32]) -> Condition {
        let mut condition = Condition::default();
        let sources = missing.iter().copied().map(disk);
        condition
            .warn(Writes::GoOn, kind, "few: remedy".into())
            .follows_from(sources, "few".into());
        condition
            .warn_about(Kind::Down, "chunkserver 1".into(), String::new())
            .explains([disk(1)], "1 is down".into(), "start 1".into())
            .follows_from([disk(1)], "1 is down".into());
        let host = condition.warn_about(Kind::HostDown, "a".into(), String::new());
        host.explains([disk(1)], "a is down".into(), "start a".into());
        condition
    }

    fn outline(causes: &[Cause]) -> Vec<String> {
        let effects =
            |it: &Cause| String::from_iter(it.effects.iter().map(|it| it.text.clone() + ";"));
        causes.iter().map(|it| format!("{} {}", it.id, effects(it))).collect()
    }

    #[test]
    fn a_warning_is_an_effect_only_if_all_its_sources_are_explained() {
        let causes = |missing| condition(Kind::Degraded, missing).causes(&BTreeMap::new(), 0);
        assert_eq!(outline(&causes(&[1])), ["host_down:a 1 is down;few;"]);
        for missing in [&[1, 2][..], &[]] {
            assert_eq!(outline(&causes(missing)), ["host_down:a 1 is down;", "degraded "]);
            assert_eq!(causes(missing)[1].text, "few: remedy");
        }
    }

    #[test]
    fn a_mute_ends_with_its_time_and_when_the_cause_becomes_critical() {
        let muted = |id: &str, effect, is_critical, until_ms| {
            let mutes = [(id.to_owned(), Mute { until_ms, is_critical })].into();
            !condition(effect, &[1]).causes(&mutes, 1000)[0].muted_for.is_zero()
        };
        assert!(muted("host_down:a", Kind::Degraded, false, 2000));
        assert!(muted("host_down", Kind::Degraded, false, 2000));
        assert!(!muted("host_down:b", Kind::Degraded, false, 2000));
        assert!(!muted("host_down:a", Kind::Degraded, false, 1000));
        assert!(!muted("host_down:a", Kind::Degraded, false, u64::MAX), "the clock was wrong");
        assert!(!muted("host_down:a", Kind::LastReplica, false, 2000));
        assert!(muted("host_down:a", Kind::LastReplica, true, 2000));
    }
}
