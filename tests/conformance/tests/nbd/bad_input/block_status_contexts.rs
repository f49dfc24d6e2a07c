//! BLOCK_STATUS without a selected context is EINVAL. The server has one context, and selects it
//! once however many the client requests (NBD proto.md, "Metadata querying").

use anyhow::ensure;
use spline_conformance::fixture::{Fixture, play};
use spline_conformance::raw::{
    BASE_ALLOCATION, Raw, chunk, cmd, context_data, errno, flag, opt, rep,
};

/// Selects the contexts in `queries` and enters transmission. The server must select `found`
/// contexts.
fn select(fixture: &Fixture, queries: &[&str], found: usize) -> anyhow::Result<Raw> {
    let mut raw = Raw::haggling(fixture.socket())?;
    raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
    let kinds = [vec![rep::META_CONTEXT; found], vec![rep::ACK]].concat();
    raw.expect(opt::SET_META_CONTEXT, &context_data(fixture.name(), queries), &kinds)?;
    raw.go(fixture.name(), &[])?;
    Ok(raw)
}

/// Requests the block status. With an errno of 0, the answer must be one chunk of extents.
fn status(raw: &mut Raw, flags: u16) -> anyhow::Result<u32> {
    let reply = raw.only_chunk((cmd::BLOCK_STATUS, flags), (0, 1 << 20))?;
    if reply.kind == chunk::BLOCK_STATUS {
        let extents = reply.data.len().saturating_sub(4);
        ensure!(extents > 0 && extents.is_multiple_of(8), "{reply:?}");
        ensure!(flags & flag::REQ_ONE == 0 || extents == 8, "one was asked for: {reply:?}");
    }
    Ok(reply.errno())
}

#[test]
fn no_context_at_all() -> anyhow::Result<()> {
    play(|fixture| {
        let mut never = Raw::entered(&fixture.export)?;
        never.expect_errno((cmd::BLOCK_STATUS, 0), (0, 4096), &[], errno::EINVAL)?;
        never.read(0, 512)?;
        let nothing: [&[&str]; 4] =
            [&[], &["base:"], &["x-mine:dirty", "qemu:allocation-depth"], &["", "base", ":"]];
        for queries in nothing {
            let mut raw = select(fixture, queries, 0)?;
            ensure!(status(&mut raw, 0)? == errno::EINVAL, "queries={queries:?}");
            ensure!(status(&mut raw, flag::REQ_ONE)? == errno::EINVAL, "queries={queries:?}");
        }
        Ok(())
    })
}

#[test]
fn many_contexts() -> anyhow::Result<()> {
    play(|fixture| {
        let mut many = vec!["x-mine:one"; 100];
        many.extend([BASE_ALLOCATION; 100]);
        many.push("base:none");
        let mut raw = select(fixture, &many, 1)?;
        ensure!(status(&mut raw, 0)? == 0);
        ensure!(status(&mut raw, flag::REQ_ONE)? == 0);

        let mut raw = Raw::haggling(fixture.socket())?;
        raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
        let good = context_data(fixture.name(), &[BASE_ALLOCATION]);
        raw.expect(opt::SET_META_CONTEXT, &good, &[rep::META_CONTEXT, rep::ACK])?;
        // Too many for the server to look at.
        let far_too_many = context_data(fixture.name(), &vec![BASE_ALLOCATION; 1000]);
        raw.expect(opt::SET_META_CONTEXT, &far_too_many, &[rep::ERR_TOO_BIG])?;
        raw.go(fixture.name(), &[])?;
        ensure!(status(&mut raw, 0)? == errno::EINVAL, "an answer to a selection that failed");
        Ok(())
    })
}

#[test]
fn the_last_selection_counts() -> anyhow::Result<()> {
    play(|fixture| {
        let good = context_data(fixture.name(), &[BASE_ALLOCATION]);
        let empty = context_data(fixture.name(), &[]);
        let elsewhere = context_data(b"", &[BASE_ALLOCATION]);
        let selected: &[u32] = &[rep::META_CONTEXT, rep::ACK];
        let cases: [(&[u8], &[u32], u32); 4] = [
            (&empty, &[rep::ACK], errno::EINVAL),
            (b"malformed", &[rep::ERR_INVALID], errno::EINVAL),
            (&elsewhere, selected, errno::EINVAL),
            (&good, selected, 0),
        ];
        for (last, kinds, wanted) in cases {
            let mut raw = Raw::haggling(fixture.socket())?;
            raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
            raw.expect(opt::SET_META_CONTEXT, &good, selected)?;
            raw.expect(opt::SET_META_CONTEXT, last, kinds)?;
            raw.go(fixture.name(), &[])?;
            ensure!(status(&mut raw, 0)? == wanted, "last={last:?}");
        }
        // Listing contexts does not select them.
        let mut raw = Raw::haggling(fixture.socket())?;
        raw.expect(opt::STRUCTURED_REPLY, &[], &[rep::ACK])?;
        raw.expect(opt::LIST_META_CONTEXT, &empty, selected)?;
        raw.go(fixture.name(), &[])?;
        ensure!(status(&mut raw, 0)? == errno::EINVAL);
        Ok(())
    })
}
