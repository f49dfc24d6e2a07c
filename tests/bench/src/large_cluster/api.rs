//! The HTTP API in front of a large cluster: its pages, its memory, and what consoles cost the
//! metadata server.

use super::{Rows, Server, ms_since};
use crate::idle_server::Memory;
use anyhow::{Context, ensure};
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Api, metrics, tool, wait_until};
use std::path::Path;
use std::time::{Duration, Instant};

/// What the console's overview asks for, and how often.
const OVERVIEW: [&str; 3] = ["GET /status", "GET /load", "GET /pools"];
const POLL_EVERY: Duration = Duration::from_secs(2);
const CONSOLES: u32 = 50;

pub(super) fn measure(server: &Server, dir: &Path, watched: Duration) -> anyhow::Result<Rows> {
    let api = Api::start(dir, std::slice::from_ref(&server.address), "")?;
    let add = |number| {
        let name = format!("t{}-{number}", api.address.port());
        let said = tool::run(&mut server.spline(&["token", "add", &name, "--role", "viewer"])?)?;
        anyhow::Ok(said.trim().to_owned())
    };
    let tokens = (0..CONSOLES).map(add).collect::<Result<Vec<_>, _>>()?;

    let timed = |request: &str| {
        let begun = Instant::now();
        let answer = api.call(&tokens[0], request)?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok((ms_since(begun), answer.text.len() as f64 / 1e3))
    };
    let (first_ms, page_kb) = timed("GET /volumes?limit=50")?;
    let overview_kb = OVERVIEW.iter().map(|it| Ok(timed(it)?.1)).sum::<anyhow::Result<f64>>()?;

    let one = calls(server, &api, &tokens[..1], watched)?;
    let many = calls(server, &api, &tokens, watched)?;
    let memory = Memory::of(api.process.id().context("the API has ended")?)?;

    Ok(vec![
        ("API: first page of volumes, ms", first_ms),
        ("API: that page, kB", page_kb),
        ("API: sorted by stored bytes, ms", timed("GET /volumes?limit=50&order=stored")?.0),
        ("API: sorted by health, ms", timed("GET /volumes?limit=50&order=health")?.0),
        ("API: a search that finds nothing, ms", timed("GET /volumes?limit=50&search=none")?.0),
        ("API: a poll of the overview, kB", overview_kb),
        ("API: calls a second, one console", one),
        ("API: calls a second, 50 consoles", many),
        (
            "API: from `spline token rm` until a shared answer is refused, s",
            revocation(server, &api, &tokens)?,
        ),
        ("API: memory afterwards, MB", memory.own_kib as f64 * 1024.0 / 1e6),
    ])
}

/// The other token keeps an answer in the cache.
fn revocation(server: &Server, api: &Api, tokens: &[String]) -> anyhow::Result<f64> {
    let statuses = || {
        let ask = |token| {
            let headers = [&format!("Authorization: Bearer {token}"), "Cache-Control: max-age=2"];
            anyhow::Ok(api.send(&headers, OVERVIEW[2])?.status)
        };
        anyhow::Ok([ask(&tokens[1])?, ask(&tokens[0])?])
    };
    ensure!(statuses()? == [200, 200]);

    let begun = Instant::now();
    tool::run(&mut server.spline(&["token", "rm", &format!("t{}-0", api.address.port())])?)?;
    wait_until("a refusal", START_LIMIT, || Ok((statuses()? == [200, 401]).then_some(())))?;
    Ok(begun.elapsed().as_secs_f64())
}

/// The calls that reach the metadata server while a console polls with each token.
fn calls(server: &Server, api: &Api, tokens: &[String], time: Duration) -> anyhow::Result<f64> {
    let count = || {
        let methods = ["cluster.status", "activity.top", "pools.list", "tokens.check"];
        let of = |it| {
            metrics::sum(server.metrics, &format!("spline_mds_requests_total{{method=\"{it}\""))
        };
        methods.into_iter().map(of).sum::<anyhow::Result<f64>>()
    };
    let poll = |token: &String, rounds: u32| {
        for _ in 0..rounds {
            let headers = [&format!("Authorization: Bearer {token}"), "Cache-Control: max-age=2"];
            OVERVIEW.iter().try_for_each(|request| api.send(&headers, request).map(drop))?;
            std::thread::sleep(POLL_EVERY);
        }
        anyhow::Ok(())
    };
    let all = |rounds| {
        std::thread::scope(|scope| {
            let consoles = tokens.iter().map(|token| {
                std::thread::sleep(POLL_EVERY / CONSOLES);
                scope.spawn(move || poll(token, rounds))
            });
            Vec::from_iter(consoles).into_iter().try_for_each(|it| it.join().expect("no panic"))
        })
    };

    // Each token's first use is a call of its own.
    all(2)?;
    let (before, begun) = (count()?, Instant::now());
    all((time.as_secs() / POLL_EVERY.as_secs()).max(5) as u32)?;
    Ok((count()? - before) / begun.elapsed().as_secs_f64())
}
