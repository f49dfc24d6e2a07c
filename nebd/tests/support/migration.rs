//! nebd as the destination and as the source of a migration.

use crate::cases::{Paths, page};
use crate::client::Client;
use crate::gateway::Behaviour;
use prometheus_client::registry::Registry;
use spline_export::nbd::*;
use spline_export::record::migration_path;
use spline_export::status::Status;
use spline_link::{Message, Mode, Refusal};
use spline_nebd::config::ExportConfig;
use spline_nebd::frontend::Nebd;
use spline_types::{Epoch, Fault};

fn destination(paths: &Paths, registry: &mut Registry) -> anyhow::Result<Nebd> {
    let mut nebd = paths
        .spawn_as(registry, ExportConfig { migrate: true, ..ExportConfig::default() })
        .remove(0);
    nebd.wait_ready().map(|_| nebd)
}

#[test]
fn an_export_waits_takes_over_and_loses_the_volume_for_good() {
    let (paths, mut registry) = (Paths::new(), Registry::default());
    let gateway = &paths.gateway;
    gateway.lock().lets_wait = true;
    gateway.listen();
    let nebd = destination(&paths, &mut registry).expect("waits");
    let shows = |name: &str| {
        let status: Status =
            serde_json::from_slice(&std::fs::read(paths.status_file()).expect("reads"))
                .expect("parses");
        assert_eq!(status.turn.as_deref(), Some(name));
        let text = page(&registry);
        let set: Vec<_> = text
            .lines()
            .filter(|line| line.starts_with("spline_nebd_turn") && line.ends_with(" 1"))
            .collect();
        assert!(matches!(set[..], [line] if line.contains(name)), "{set:?}");
    };
    let mut client = Client::connect(&paths.nbd());
    assert_eq!(client.read(1, 0, 1), [0]);
    shows("waiting");

    gateway.lock().manner = Behaviour::Withdraw;
    client.write(2, 0, b"x");
    gateway.wait("the write is withdrawn", |control| control.answered == 2);
    gateway.kill();
    gateway.lock().lets_wait = false;
    gateway.lock().manner = Behaviour::Answer;
    gateway.listen();
    assert_eq!(client.reply(), (2, 0));
    shows("serving");

    gateway.kill();
    gateway.lock().refuse = Some(Refusal::Held);
    gateway.listen();
    assert_eq!(client.call(CMD_FLUSH, 3, 0, 0), (3, 0));
    shows("lost");

    let record = migration_path(&paths.status_file());
    let left_by_a_crash = std::fs::read(&record).expect("reads");
    drop(client);
    nebd.shutdown().expect("ends cleanly");
    assert!(!record.exists());

    std::fs::write(&record, &left_by_a_crash).expect("writes");
    let next = destination(&paths, &mut Registry::default()).expect("listens");
    assert_eq!(Client::connect(&paths.nbd()).call(CMD_READ, 4, 0, 512), (4, 108));
    drop(next);

    // Release 0.3.0 writes only the first part. A refusal does not make the next start a new
    // migration.
    std::fs::write(&record, &left_by_a_crash[..160]).expect("writes");
    for _ in 0..2 {
        let said = destination(&paths, &mut Registry::default()).expect_err("held").to_string();
        assert!(said.contains("disk0.turn"), "{said}");
    }
    let resume = |epoch| Mode::Resume { epoch: Epoch::new(epoch) };
    assert_eq!(gateway.lock().links, [Mode::Open, resume(1), resume(2), resume(2), resume(2)]);
    assert_eq!(gateway.lock().waiters, [true, true, false, false, false]);
}

#[test]
fn a_refusal_is_passed_on_without_a_guess() {
    let paths = Paths::new();
    paths.gateway.lock().refuse = Some(Refusal::Held);
    paths.gateway.listen();
    let said = destination(&paths, &mut Registry::default()).expect_err("held").to_string();
    assert!(said.contains("refused as Held") && !said.contains("too old"), "{said}");
}

#[test]
fn flushes_of_a_source_succeed_until_a_write_has_failed() {
    let (paths, _nebd) = Paths::serving();
    let mut client = Client::connect(&paths.nbd());
    paths.gateway.lock().manner = Behaviour::Fail(Fault::Fenced);
    assert_eq!(client.call(CMD_FLUSH, 1, 0, 0), (1, 0));
    paths.gateway.lock().manner = Behaviour::Hold;
    paths.gateway.say(&Message::Lost);
    for (command, length, error) in
        [(CMD_READ, 512, 108), (CMD_FLUSH, 0, 0), (CMD_TRIM, 4096, 108), (CMD_FLUSH, 0, 108)]
    {
        assert_eq!(client.call(command, 2, 0, length), (2, error), "command={command}");
    }
    assert_eq!(paths.gateway.lock().links, [Mode::Open], "it does not ask for the volume again");
}
