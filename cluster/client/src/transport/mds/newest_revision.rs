//! Remembers the newest revision of the metadata that this client has seen. A metadata server with
//! an older revision runs on an old copy of its data, and would report live sessions as lost.
//!
//! Called by the metadata client, which sends the revision with calls and compares it with that of
//! answers. Revisions of different clusters are not compared.

use spline_rpc::cluster_id::ClusterId;
use spline_types::lock::Mutex;

/// Number of restores, and of changes since the last one.
pub(super) type Revision = (u64, u64);

/// The newest revision, and its cluster.
#[derive(Default)]
pub(super) struct NewestRevision(Mutex<(Option<ClusterId>, Revision)>);

impl NewestRevision {
    /// The revision to send with a call to `cluster`; zeros if the call is not meant for a certain
    /// cluster.
    pub(super) fn newest(&self, cluster: Option<&ClusterId>) -> Revision {
        let seen = self.0.lock();
        if cluster.is_some() && seen.0.as_ref() == cluster { seen.1 } else { (0, 0) }
    }

    /// Refuses an answer of `cluster` that is older than the revision `told` with the call. A
    /// server that does not send a revision is trusted.
    pub(super) fn judge(
        &self,
        cluster: Option<&ClusterId>,
        told: Revision,
        answered: Revision,
    ) -> Result<(), String> {
        if answered < told && answered != (0, 0) {
            return Err(format!(
                "its data is older than before, it may run on an old copy: told={}.{} seen={}.{}",
                answered.0, answered.1, told.0, told.1
            ));
        }
        let mut seen = self.0.lock();
        let newest = if seen.0.as_ref() == cluster { seen.1 } else { (0, 0) };
        *seen = (cluster.cloned(), answered.max(newest));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_must_not_be_older_than_what_was_seen_before_the_call() {
        let (home, other): (ClusterId, ClusterId) =
            ("a".parse().expect("an id"), "b".parse().expect("an id"));
        let (home, seen) = (Some(&home), NewestRevision::default());
        seen.judge(home, seen.newest(home), (0, 7)).expect("newer");
        seen.judge(home, (0, 5), (0, 6)).expect("two calls at once: the other one was quicker");
        assert_eq!((seen.newest(home), seen.newest(None)), ((0, 7), (0, 0)));
        seen.judge(home, seen.newest(home), (0, 0)).expect("a build that does not tell");
        let refused = seen.judge(home, seen.newest(home), (0, 6)).expect_err("an old copy");
        assert!(refused.ends_with("told=0.6 seen=0.7"), "{refused}");
        seen.judge(home, seen.newest(home), (1, 2)).expect("restored");
        let other = Some(&other);
        assert_eq!(seen.newest(other), (0, 0), "it is not told what another cluster knows");
        seen.judge(other, seen.newest(other), (0, 1)).expect("a younger cluster");
        assert_eq!((seen.newest(other), seen.newest(home)), ((0, 1), (0, 0)));
    }
}
