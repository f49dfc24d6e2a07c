//! Judges that no two processes hold conflicting locks, and that each refusal has a reason.

use super::{Evidence, Rule, Verdict};
use crate::history::call::{Call, FileOp, Lock, Moment, Op};
use spline_files::Ino;
use std::collections::BTreeMap;

struct Request<'a> {
    call: &'a Call,
    ino: Ino,
    lock: Lock,
    is_granted: bool,
    /// Its unlock, or the close of its descriptor.
    release: Option<&'a Call>,
}

impl Request<'_> {
    fn conflicts(&self, other: &Self) -> bool {
        self.call.process != other.call.process
            && self.ino == other.ino
            && self.lock.is_flock == other.lock.is_flock
            && (self.lock.is_exclusive || other.lock.is_exclusive)
            && self.lock.span.overlaps(other.lock.span)
    }

    fn is_surely_held_at(&self, moment: Moment) -> bool {
        self.call.end <= moment && self.release.is_none_or(|release| moment < release.begin)
    }

    /// A `flock` ends only some time after its `close`.
    fn may_be_held_during(&self, call: &Call) -> bool {
        let is_exact = |release: &&Call| {
            !self.lock.is_flock || matches!(release.op, Op::File { op: FileOp::Unlock, .. })
        };
        self.call.begin <= call.end
            && self.release.filter(is_exact).is_none_or(|release| call.begin <= release.end)
    }
}

pub(super) fn judge(calls: &[Call], verdict: &mut Verdict) {
    let requests = requests_of(calls);
    for request in &requests {
        let mut rivals = requests.iter().filter(|it| it.is_granted && it.conflicts(request));
        let evidence = if request.is_granted {
            rivals.find(|it| it.is_surely_held_at(request.call.end)).map(|holder| Evidence {
                text: "a lock is granted while another process holds it".into(),
                calls: [request.call, holder.call].into_iter().chain(holder.release).collect(),
            })
        } else {
            (!rivals.any(|it| it.may_be_held_during(request.call))).then(|| Evidence {
                text: "a lock is refused while no other process holds it".into(),
                calls: vec![request.call],
            })
        };
        verdict.note(Rule::Lock, evidence);
    }
}

fn requests_of(calls: &[Call]) -> Vec<Request<'_>> {
    let (mut requests, mut held) = (Vec::<Request<'_>>::new(), BTreeMap::new());
    for call in calls {
        let Op::File { descriptor, op } = &call.op else { continue };
        let owner = (call.process, *descriptor);
        match *op {
            FileOp::Lock { lock, is_granted } => {
                held.insert(owner, requests.len());
                requests.push(Request {
                    call,
                    ino: descriptor.ino,
                    lock,
                    is_granted,
                    release: None,
                });
            }
            FileOp::Unlock | FileOp::Close => {
                if let Some(at) = held.remove(&owner) {
                    requests[at].release = Some(call);
                }
            }
            _ => {}
        }
    }
    requests
}
