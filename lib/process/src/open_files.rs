//! The limit on open files. Shells start processes with a low soft limit; every process raises its
//! own to the hard limit.
//!
//! Called by [`crate::flags`], and by processes whose configuration says how many files they need.
//! A higher limit costs nothing, and a missing descriptor can cost a guest its disk.

use rustix::io;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises the soft limit to the hard one.
pub(crate) fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum
        && let Err(error) = set(maximum)
    {
        tracing::warn!(%error, ?current, ?maximum, "limit on open files can not be raised");
    }
}

/// Lets the process open `needed` files, even beyond the hard limit if it has the right to. Returns
/// the new limit.
pub fn allow(needed: u64) -> u64 {
    let is_enough = |limit: Option<u64>| limit.is_none_or(|limit| limit >= needed);
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if !is_enough(current) {
        // Few processes may exceed the hard limit. The others get the hard limit, and the caller
        // reports that it is too low.
        let _ = if is_enough(maximum) {
            set(maximum)
        } else {
            set(Some(needed)).or_else(|_| set(maximum))
        };
    }
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

fn set(limit: Option<u64>) -> io::Result<()> {
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_raised_as_far_as_needed_and_never_lowered() {
        let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
        let few = Rlimit { current: Some(128), maximum };
        setrlimit(Resource::Nofile, few).expect("may be lowered");
        assert_eq!(allow(100), 128);
        let allowed = allow(200);
        assert!(allowed >= 200, "{allowed}");
        assert_eq!(
            Some(allowed),
            maximum.or(Some(u64::MAX)),
            "the soft limit is raised to the hard one"
        );
        assert_eq!(allow(10), allowed);
    }
}
