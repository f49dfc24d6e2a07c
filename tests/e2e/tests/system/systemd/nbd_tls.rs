//! NBD over TLS from its socket unit.

use super::host::{self, LIMIT};
use anyhow::ensure;
use spline_harness::wait_until;

const VOLUME: &str = "file:/var/lib/spline/images/first";

#[test]
fn a_client_is_served_by_a_user_that_can_not_reach_the_gateway() -> anyhow::Result<()> {
    let machine = host::with_a_guest()?;
    machine.run(
        "spline",
        &["nbd", "client", "add", "web1", "--write", VOLUME, "--out", "/root/web1"],
    )?;
    machine.systemctl(&["enable", "--now", "spline-nbds.socket"])?;
    let uri = format!("nbds://127.0.0.1/{VOLUME}?tls-certificates=/root/web1");
    machine.run("nbdcopy", &["/usr/bin/bash", &uri])?;
    machine.run("cmp", &["--bytes=500000", "/usr/bin/bash", "/var/lib/spline/images/first"])?;

    let property = |name| machine.property("spline-nbds@any.service", name);
    let (user, group, more) =
        (property("User")?, property("Group")?, property("SupplementaryGroups")?);
    let groups = machine.run("id", &["--groups", "--name", &user])? + &more;
    let groups = groups.split_whitespace().collect::<Vec<_>>().join(",");
    let may = |how, path| {
        machine
            .run(
                "setpriv",
                &["--reuid", &user, "--regid", &group, "--groups", &groups, "test", how, path],
            )
            .is_ok()
    };
    ensure!(may("-w", host::NBD_SOCKET));
    ensure!(!may("-w", "/run/spline/gateway.sock") && !may("-w", "/etc/spline/nbd-access.toml"));
    ensure!(!may("-r", "/etc/spline/nbd/authority.pem"));

    machine.run("spline", &["nbd", "client", "rm", "web1"])?;
    machine.fails("nbdinfo", &[&uri])?;
    wait_until("the journal to name both", LIMIT, || {
        let journal = machine.run("journalctl", &["--identifier=spline-nbds"])?;
        Ok(["client=web1", "not in the access file"]
            .iter()
            .all(|text| journal.contains(text))
            .then_some(()))
    })?;
    machine.finish();
    Ok(())
}
