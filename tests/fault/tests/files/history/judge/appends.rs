//! Finds the offset of each append in the last read of the whole file, and judges their order.
//!
//! A file with appends has no other changes, and that read comes after all are published.

use super::changes::FileHistory;
use super::{Evidence, Rule, Verdict};
use crate::history::call::{Call, FileOp, Op, ProcessId, Run, Span};
use std::collections::{BTreeMap, VecDeque};

/// Returns whether each change of the file has its span.
pub(super) fn place(file: &mut FileHistory<'_>, verdict: &mut Verdict) -> bool {
    let Some(first) = file.changes.first().filter(|change| change.is_append()) else { return true };
    let first = first.call;
    let reads = file.observations.iter().filter_map(|it| Some((it.call, whole_file(it.call)?)));
    let order = match reads.max_by_key(|(call, _)| call.begin) {
        Some((read, runs)) => assign(file, read, runs),
        None => Err(Evidence { text: "no read has the whole file".into(), calls: vec![first] }),
    };
    let order = match order {
        Ok(order) => order,
        Err(evidence) => {
            verdict.note(Rule::Append, Some(evidence));
            return false;
        }
    };

    let placed = Vec::from_iter(order.iter().map(|at| &file.changes[*at]));
    for (at, append) in placed.iter().enumerate() {
        let evidence = placed[at..].iter().find(|it| it.precedes(append)).map(|earlier| Evidence {
            text: format!("an append lies before an earlier one, at {}", append.span.start),
            calls: [append.call, earlier.call].into_iter().chain(earlier.publisher).collect(),
        });
        verdict.note(Rule::Append, evidence);
    }
    true
}

fn whole_file(call: &Call) -> Option<&[Run]> {
    let Op::File { op: FileOp::Read { span, runs }, .. } = &call.op else { return None };
    let length: u64 = runs.iter().map(|run| run.length).sum();
    (span.start == 0 && length < span.end).then_some(runs.as_slice())
}

/// Each run must be the next append of its process. Returns the index of each run's change.
fn assign<'a>(
    file: &mut FileHistory<'a>,
    read: &'a Call,
    runs: &[Run],
) -> Result<Vec<usize>, Evidence<'a>> {
    let mut queues = BTreeMap::<ProcessId, VecDeque<usize>>::new();
    for (at, change) in file.changes.iter().enumerate() {
        queues.entry(change.call.process).or_default().push_back(at);
    }

    let (mut order, mut offset) = (Vec::new(), 0);
    for run in runs {
        let next = ProcessId::of_tag(run.tag).and_then(|it| queues.get_mut(&it)?.pop_front());
        let fits = |at: &usize| {
            let append = &file.changes[*at];
            append.tag == Some(run.tag) && append.span.length() == run.length
        };
        let Some(at) = next.filter(fits) else {
            let text = format!("{run:?} at {offset} is not the next append of its process");
            let expected = next.map(|at| file.changes[at].call);
            return Err(Evidence { text, calls: [read].into_iter().chain(expected).collect() });
        };

        file.changes[at].span = Span::new(offset, run.length);
        offset += run.length;
        order.push(at);
    }

    match queues.values().find_map(VecDeque::front) {
        Some(at) => {
            let calls = vec![read, file.changes[*at].call];
            Err(Evidence { text: "an append is missing".into(), calls })
        }
        None => Ok(order),
    }
}
