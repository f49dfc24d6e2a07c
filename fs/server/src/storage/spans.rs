//! Lists of spans of the volume. Pure.

use spline_files::Span;
use spline_files::limits::PART_BYTES;

/// What `spans`, which are in order, have outside of `others`.
pub(super) fn without(spans: Vec<Span>, mut others: Vec<Span>) -> Vec<Span> {
    others.sort_unstable_by_key(|other| other.address);
    let (mut others, mut left) = (others.into_iter().peekable(), Vec::new());

    // Everything before this address is dealt with.
    let mut at = 0_u64;
    for span in spans {
        at = at.max(span.address);
        while let Some(other) = others.next_if(|other| other.address < span.end()) {
            if at < other.address {
                left.push(Span::between(at, other.address));
            }
            at = at.max(other.end());
        }
        if at < span.end() {
            left.push(Span::between(at, span.end()));
        }
    }
    left
}

/// Joins neighbours of a list that is in order.
pub(crate) fn joined(spans: Vec<Span>) -> Vec<Span> {
    let mut all = Vec::<Span>::new();
    for span in spans {
        match all.last_mut() {
            Some(last) if last.end() == span.address => last.length += span.length,
            _ => all.push(span),
        }
    }
    all
}

/// The whole parts within a span. Only those give space back to the pool.
pub(super) fn whole_parts(span: Span) -> Option<Span> {
    let start = span.address.next_multiple_of(PART_BYTES);
    let end = span.end() / PART_BYTES * PART_BYTES;
    (start < end).then(|| Span::between(start, end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spans(borders: &[u64]) -> Vec<Span> {
        borders.chunks(2).map(|it| Span::between(it[0], it[1])).collect()
    }

    #[test]
    fn others_are_cut_out_also_if_they_overlap_or_reach_into_the_next_span() {
        let left = without(spans(&[0, 10, 20, 30, 40, 50]), spans(&[28, 42, 2, 6, 3, 4, 0, 1]));
        assert_eq!(left, spans(&[1, 2, 6, 10, 20, 28, 42, 50]));
    }

    #[test]
    fn only_neighbours_are_joined() {
        assert_eq!(joined(spans(&[0, 1, 1, 2, 3, 4])), spans(&[0, 2, 3, 4]));
    }
}
