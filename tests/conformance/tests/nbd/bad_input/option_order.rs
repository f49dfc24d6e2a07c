//! LIST, INFO, STARTTLS, STRUCTURED_REPLY and GO in every order, and repeated. The answer to an
//! option does not depend on the others, and GO always ends the handshake.

use anyhow::ensure;
use spline_conformance::fixture::{Fixture, play};
use spline_conformance::raw::{
    BASE_ALLOCATION, Raw, chunk, cmd, context_data, info_data, opt, option, rep,
};

const OPTIONS: [u32; 5] = [opt::LIST, opt::INFO, opt::STARTTLS, opt::STRUCTURED_REPLY, opt::GO];

fn orders(options: &[u32]) -> Vec<Vec<u32>> {
    let with_first = |at: usize| {
        let mut rest = options.to_vec();
        let first = rest.remove(at);
        orders(&rest).into_iter().map(move |tail| [vec![first], tail].concat())
    };
    if options.is_empty() {
        vec![vec![]]
    } else {
        (0..options.len()).flat_map(with_first).collect()
    }
}

fn say(raw: &mut Raw, fixture: &Fixture, name: u32) -> anyhow::Result<()> {
    let (data, kinds) = match name {
        opt::LIST => (vec![], vec![rep::SERVER, rep::ACK]),
        opt::INFO => (info_data(fixture.name(), &[]), vec![rep::INFO, rep::ACK]),
        opt::STARTTLS => (vec![], vec![rep::ERR_UNSUP]),
        _ => (vec![], vec![rep::ACK]),
    };
    raw.expect(name, &data, &kinds).map(drop)
}

/// Sends the options in `order`, each `times` times, up to GO, and uses the export. Then sends the
/// others, which are not valid requests.
fn try_order(fixture: &Fixture, order: &[u32], times: usize) -> anyhow::Result<()> {
    let mut raw = Raw::haggling(fixture.socket())?;
    let before: Vec<u32> = order.iter().copied().take_while(|name| *name != opt::GO).collect();
    for name in &before {
        (0..times).try_for_each(|_| say(&mut raw, fixture, *name))?;
    }
    let (_, flags) = raw.go(fixture.name(), &[])?;
    let structured = before.contains(&opt::STRUCTURED_REPLY);
    // The server sets NBD_FLAG_SEND_DF with structured replies only.
    ensure!((flags & 1 << 7 != 0) == structured, "flags={flags:#x}");
    if structured {
        let reply = raw.only_chunk((cmd::READ, 0), (0, 512))?;
        ensure!(reply.kind == chunk::OFFSET_DATA, "{reply:?}");
    } else {
        raw.read(0, 512)?;
    }
    raw.cut_by(&option(opt::LIST, &[]).repeat(2))
}

#[test]
fn every_order_once_and_repeated() -> anyhow::Result<()> {
    play(|fixture| {
        let all = orders(&OPTIONS);
        ensure!(all.len() == 120);
        all.iter().try_for_each(|order| try_order(fixture, order, 1))?;
        all.iter().step_by(7).try_for_each(|order| try_order(fixture, order, 3))
    })
}

#[test]
fn contexts_before_structured_replies_are_refused() -> anyhow::Result<()> {
    play(|fixture| {
        let data = context_data(fixture.name(), &[BASE_ALLOCATION]);
        let mut raw = Raw::haggling(fixture.socket())?;
        raw.expect(opt::SET_META_CONTEXT, &data, &[rep::ERR_INVALID])?;
        raw.expect(opt::LIST_META_CONTEXT, &data, &[rep::ERR_INVALID])?;
        raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
        raw.expect(opt::SET_META_CONTEXT, &data, &[rep::META_CONTEXT, rep::ACK])?;
        raw.go(fixture.name(), &[]).map(drop)
    })
}

#[test]
fn options_without_end_are_cut() -> anyhow::Result<()> {
    play(|fixture| {
        let mut raw = Raw::haggling(fixture.socket())?;
        // Real clients need about a dozen options.
        for _ in 0..200 {
            say(&mut raw, fixture, opt::INFO)?;
        }
        for _ in 0..100_000 {
            if say(&mut raw, fixture, opt::LIST).is_err() {
                return fixture.works();
            }
        }
        anyhow::bail!("a client may haggle for ever")
    })
}
