//! A client disconnects with requests in flight. After DISC it still gets every answer. Otherwise
//! its requests end without an answer, and the server keeps nothing of the client.

use anyhow::{Context, ensure};
use spline_conformance::fixture::{Fixture, play_unlent};
use spline_conformance::raw::{Raw, cmd, request};

/// Sends writes, reads and a flush that stay in flight, because the gateway is suspended.
fn busy(fixture: &Fixture) -> anyhow::Result<Raw> {
    let mut raw = Raw::entered(&fixture.export)?;
    for cookie in 0..16 {
        let range = (cookie * 4096, 4096);
        raw.send(
            &[&request(cmd::WRITE, 0, cookie, range)[..], &[cookie as u8 + 1; 4096]].concat(),
        )?;
        raw.send(&request(cmd::READ, 0, 100 + cookie, (1 << 20, 65_536)))?;
    }
    raw.send(&request(cmd::FLUSH, 0, 200, (0, 0)))?;
    Ok(raw)
}

#[test]
fn a_goodbye_waits_for_the_answers() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        fixture.gateway().stop().context("hold the gateway back")?;
        let mut raw = busy(fixture)?;
        raw.send(&request(cmd::DISC, 0, 300, (0, 0)))?;
        // The server ignores everything after DISC.
        raw.send(&request(cmd::WRITE, 0, 301, (0, 4096)))?;
        raw.send(&[0xbb; 4096])?;
        fixture.gateway().cont()?;
        let mut answered = Vec::new();
        for _ in 0..33 {
            let (cookie, error) = raw.simple()?;
            ensure!(error == 0, "cookie={cookie} errno={error}");
            if (100..200).contains(&cookie) {
                raw.bytes(65_536)?;
            }
            answered.push(cookie);
        }
        answered.sort_unstable();
        let expected: Vec<u64> = (0..16).chain(100..116).chain([200]).collect();
        ensure!(answered == expected, "answered={answered:?}");
        raw.closed()?;
        let found = Raw::entered(&fixture.export)?.read(0, 16 * 4096)?;
        let expected: Vec<u8> = (0..16).flat_map(|block| [block + 1; 4096]).collect();
        ensure!(found == expected, "what was answered is there, and nothing after the goodbye");
        Ok(())
    })
}

#[test]
fn going_without_a_word_leaves_nothing_behind() -> anyhow::Result<()> {
    play_unlent(|fixture| {
        fixture.gateway().stop().context("hold the gateway back")?;
        for _ in 0..8 {
            drop(busy(fixture)?);
        }
        // Disconnect within the data of a write.
        let mut cut = Raw::entered(&fixture.export)?;
        cut.send(&request(cmd::WRITE, 0, 1, (2 << 20, 1 << 20)))?;
        cut.send(&[0xbb; 5000])?;
        drop(cut);
        fixture.gateway().cont()?;
        let mut next = Raw::entered(&fixture.export)?;
        // These writes were sent over the link before ours, so they have ended too.
        next.write(0, &[0x33; 65_536])?;
        ensure!(
            next.read(0, 65_536)? == vec![0x33; 65_536],
            "a write of a client that has gone came late"
        );
        ensure!(next.read(2 << 20, 1 << 20)? == vec![0; 1 << 20], "half a write was executed");
        Ok(())
    })
}
