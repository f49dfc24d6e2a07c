//! Options with wrong lengths: no data where it is required, more than was sent, far too much. If
//! the server can skip the data, it answers with an error and the next option works. If not, it
//! closes the connection.

use anyhow::ensure;
use spline_conformance::fixture::play;
use spline_conformance::raw::{
    BASE_ALLOCATION, Raw, context_data, info_data, opt, option, option_of, rep,
};

const WITH_DATA: [u32; 4] = [opt::INFO, opt::GO, opt::LIST_META_CONTEXT, opt::SET_META_CONTEXT];
const UNKNOWN: [u32; 5] = [0, 4, 12, 12_345, u32::MAX];
const OPTIONS_AT_ONCE: usize = 200;

#[test]
fn no_data_where_some_must_be() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
        for name in WITH_DATA {
            raw.expect(name, &[], &[rep::ERR_INVALID])?;
        }
        for name in UNKNOWN {
            raw.expect(name, &[], &[rep::ERR_UNSUP])?;
        }
        raw.expect(opt::LIST, &[], &[rep::SERVER, rep::ACK])?;
        raw.go(fixture.name(), &[]).map(drop)
    })
}

#[test]
fn data_where_none_may_be() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        for name in [opt::LIST, opt::STRUCTURED_REPLY] {
            for data in [&b"x"[..], &[0; 4], &[0xff; 4000]] {
                raw.expect(name, data, &[rep::ERR_INVALID])?;
            }
        }
        for name in UNKNOWN {
            raw.expect(name, &[0xff; 4000], &[rep::ERR_UNSUP])?;
        }
        raw.go(fixture.name(), &[])?;
        // The refused options had no effect: replies are still simple.
        raw.read(0, 512).map(drop)
    })
}

#[test]
fn lengths_inside_the_data_that_do_not_fit() -> anyhow::Result<()> {
    play(|fixture| {
        let name = fixture.name();
        let (info, contexts) = (info_data(name, &[1, 3]), context_data(name, &[BASE_ALLOCATION]));
        for (options, good) in [(&WITH_DATA[..2], &info), (&WITH_DATA[2..], &contexts)] {
            let patched = |at: usize, count: u32| {
                let mut data = good.clone();
                data[at..at + 4].copy_from_slice(&count.to_be_bytes());
                data
            };
            let mut bad = vec![[good, &b"\0"[..]].concat(), good.repeat(2)];
            // The length of the name, and after it the number of requests or queries.
            for count in [1, name.len() as u32 - 1, name.len() as u32 + 1, 5000, 1 << 31, u32::MAX]
            {
                bad.push(patched(0, count));
            }
            bad.extend([2, 1 << 16, 1 << 31, u32::MAX].map(|count| patched(4 + name.len(), count)));
            // Truncated at any point.
            bad.extend((0..good.len()).map(|end| good[..end].to_vec()));

            // The name is a path of any length, and nebd limits the options of a connection.
            for (&option, some) in options
                .iter()
                .flat_map(|option| bad.chunks(OPTIONS_AT_ONCE).map(move |some| (option, some)))
            {
                let mut raw = Raw::haggling(fixture.socket())?;
                raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
                for data in some {
                    let reply = raw.expect(option, data, &[rep::ERR_INVALID]);
                    ensure!(reply.is_ok(), "option={option} data={data:?}: {reply:?}");
                }
                raw.expect(opt::SET_META_CONTEXT, &contexts, &[rep::META_CONTEXT, rep::ACK])?;
                raw.go(name, &[])?;
            }
        }
        Ok(())
    })
}

#[test]
fn longer_than_any_option_but_skipped() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        for length in [6000, 65_536] {
            for name in [opt::LIST, opt::INFO, opt::GO, opt::SET_META_CONTEXT] {
                raw.expect(name, &vec![0x49; length], &[rep::ERR_TOO_BIG])?;
            }
        }
        // A client that tries options of a newer protocol must learn that they are not supported.
        for length in [6000, 65_537, 2 << 20] {
            for name in UNKNOWN.into_iter().chain([opt::STARTTLS]) {
                raw.expect(name, &vec![0x49; length], &[rep::ERR_UNSUP])?;
            }
        }
        raw.go(fixture.name(), &[]).map(drop)
    })
}

#[test]
fn a_known_option_of_four_gigabytes_closes_the_connection() -> anyhow::Result<()> {
    play(|fixture| {
        let without_data = [opt::EXPORT_NAME, opt::ABORT, opt::LIST, opt::STRUCTURED_REPLY];
        for name in without_data.into_iter().chain(WITH_DATA) {
            for length in [u32::MAX, 1 << 31, 1 << 20] {
                let mut raw = Raw::haggling(fixture.socket())?;
                raw.cut_by(&option_of(name, length, &[0; 64]))?;
            }
        }
        Ok(())
    })
}

#[test]
fn cut_off_in_the_middle() -> anyhow::Result<()> {
    play(|fixture| {
        let whole = option(opt::GO, &info_data(fixture.name(), &[3]));
        for end in 0..whole.len() {
            let mut gone = Raw::haggling(fixture.socket())?;
            gone.send(&whole[..end])?;
            drop(gone);
            let mut half = Raw::haggling(fixture.socket())?;
            half.send(&whole[..end])?;
            half.half_close()?;
            half.closed()?;
        }
        let mut flags = Raw::greeted(fixture.socket())?;
        flags.send(&[0, 0])?;
        flags.half_close()?;
        flags.closed()
    })
}
