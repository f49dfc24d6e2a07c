//! Golden bytes of both versions, and input that is no diff.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;

const GOLDEN_1: &[u8] = b"rbd diff v1\nf\x01\0\0\0at\x02\0\0\0bcs\0\0\x40\0\0\0\0\0\
    w\0\x10\0\0\0\0\0\0\x03\0\0\0\0\0\0\0xyz\
    z\0\0\x10\0\0\0\0\0\0\0\x30\0\0\0\0\0e";
/// With a `p` that announces too much, and an unknown record.
const GOLDEN_2: &[u8] =
    b"rbd diff v2\nf\x05\0\0\0\0\0\0\0\x01\0\0\0at\x06\0\0\0\0\0\0\0\x02\0\0\0bc\
    p\x08\0\0\0\0\0\0\0\x01s\x08\0\0\0\0\0\0\0\0\0\x40\0\0\0\0\0\
    w\x13\0\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\x03\0\0\0\0\0\0\0xyz?\x02\0\0\0\0\0\0\0ee\
    z\x10\0\0\0\0\0\0\0\0\0\x10\0\0\0\0\0\0\0\x30\0\0\0\0\0e";

fn example() -> (Header, Vec<Piece>) {
    let header = Header { from: "a".parse().ok(), to: "bc".parse().ok(), size: 4 << 20 };
    (header, vec![Piece::data(4096, "xyz".into()), Piece::zeros(1 << 20..4 << 20)])
}

fn parse(bytes: &[u8]) -> anyhow::Result<(Header, Vec<Piece>)> {
    let (mut parser, header) = Parser::new(bytes)?;
    Ok((header, std::iter::from_fn(|| parser.piece().transpose()).collect::<Result<_, _>>()?))
}

fn written((header, pieces): &(Header, Vec<Piece>)) -> Vec<u8> {
    let records = pieces
        .iter()
        .flat_map(|piece| [encode(piece), piece.data.clone().unwrap_or_default().into()]);
    [header.encode()].into_iter().chain(records).chain([vec![END]]).collect::<Vec<_>>().concat()
}

#[test]
fn golden_bytes() {
    assert_eq!(written(&example()), GOLDEN_1);
    for golden in [GOLDEN_1, GOLDEN_2] {
        assert_eq!(parse(golden).expect("reads"), example());
        for end in 0..golden.len() {
            assert!(
                parse(&golden[..end]).expect_err("too short").to_string().contains("breaks off"),
                "{end}"
            );
        }
    }
}

#[test]
fn long_records_come_in_pieces_and_empty_ones_not_at_all() {
    let records = vec![
        Piece::zeros(7..7),
        Piece::data(9, "".into()),
        Piece::data(5, vec![1; 2 << 20].into()),
    ];
    let (_, pieces) = parse(&written(&(example().0, records))).expect("reads");
    let ranges: Vec<_> = pieces.into_iter().map(|piece| piece.range).collect();
    assert_eq!(ranges, [5..1 << 20, 1 << 20..2 << 20, 2 << 20..(2 << 20) + 5]);
}

#[test]
fn each_mistake_is_named() {
    let header = &example().0.encode()[..];
    let body = &GOLDEN_1[..GOLDEN_1.len() - 1];
    let cases: [(&[&[u8]], &str); 11] = [
        (&[b"rbd diff v3\n"], "version 1 or 2"),
        (&[V1, b"e"], "no size"),
        (&[V1, b"s", &[255; 8], b"e"], "too large"),
        (&[V1, b"f", &[255; 4]], "too long"),
        (&[V1, b"t\x03\0\0\0a b"], "rename it"),
        (&[header, b"f"], "out of place"),
        (&[body, b"s"], "out of place"),
        (&[body, b"?"], "unknown"),
        (&[header, b"w", &[255; 16]], "outside"),
        (&[header, &encode(&Piece::zeros(1..(4 << 20) + 1))], "outside"),
        (&[GOLDEN_1, GOLDEN_1], "one diff at a time"),
    ];
    for (parts, expected) in cases {
        let said = parse(&parts.concat()).expect_err(expected).to_string();
        assert!(said.contains(expected), "{expected}: {said}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3000))]

    #[test]
    fn damaged_input_is_refused_or_stays_in_its_image(
        golden in prop::sample::select(&[GOLDEN_1, GOLDEN_2][..]),
        edits in vec((any::<prop::sample::Index>(), 0..3usize, vec(any::<u8>(), 0..3)), 1..4),
    ) {
        let mut bytes = golden.to_vec();
        for (at, removed, added) in edits {
            let at = at.index(bytes.len());
            bytes.splice(at..bytes.len().min(at + removed), added);
        }
        if let Ok((mut parser, header)) = Parser::new(&bytes[..]) {
            while let Ok(Some(Piece { range, data })) = parser.piece() {
                prop_assert!(!range.is_empty() && range.end <= header.size.min(VOLUME_BYTES_MAX));
                prop_assert!(data.is_none_or(|data| data.len() as u64 == length(&range)));
            }
        }
        if let Ok(parsed) = parse(&bytes) {
            prop_assert_eq!(parse(&written(&parsed)).ok(), Some(parsed));
        }
    }
}
