//! The routes of exports over NVMe/TCP, with a real portal.

use crate::{Fixture, column};
use anyhow::ensure;
use serde_json::json;
use spline_harness::cluster::START_LIMIT;
use spline_harness::wait_until;

/// Needs the volume `vm/a`, with the snapshot `1`.
pub(crate) fn exports(fixture: &Fixture) -> anyhow::Result<()> {
    let portal = fixture.cluster.start_portal("portal", &fixture.cluster.gateway_socket())?;
    fixture.json(&format!(r#"PUT /volumes/vm%2Fa/nvme {{"portals":["{}"]}}"#, portal.address))?;
    for request in [
        r#"PUT /volumes/vm%2Fa/nvme {"hosts":["nqn.a"],"networks":["127.0.0.1"]}"#,
        r#"PUT /volumes/-/nvme/hosts/nqn.b:c%2Fd?name=vm/a {"networks":["127.0.0.0/8","::1"]}"#,
        "DELETE /volumes/vm%2Fa/nvme/hosts/nqn.a",
    ] {
        assert_eq!(fixture.json(request)?["hosts"], fixture.json(request)?["hosts"]);
    }

    let repeated = fixture.json("DELETE /volumes/vm%2Fa/nvme/hosts/nqn.a")?;
    assert_eq!(repeated["unlisted_host"], "nqn.a");

    let export = wait_until("both to show that the portal serves", START_LIMIT, || {
        let export = fixture.json("GET /volumes/vm%2Fa/nvme")?;
        let is_same = json!([export]) == fixture.spline("nvme ls")?;
        Ok((is_same && export["portals"][0]["state"] == "serving").then_some(export))
    })?;
    let networks = ["127.0.0.0/8", "::1/128"];
    let host =
        json!({ "nqn": "nqn.b:c/d", "networks": networks, "connected": false, "has_secret": true });
    assert_eq!(export["hosts"], json!([host]));
    assert_eq!(column(&fixture.json("GET /nvme")?, "volume"), "vm/a");
    assert_eq!(column(&fixture.json("GET /nvme?volume=c")?, "volume"), "");
    refusals(fixture)?;

    for _ in 0..2 {
        assert_eq!(fixture.api.call(&fixture.admin, "DELETE /volumes/vm%2Fa/nvme")?.status, 204);
    }
    let logged = fixture.json("GET /audit?action=nvme.deny")?;
    ensure!(column(&logged, "details").contains("volume=vm/a host=nqn.a"), "{logged}");
    Ok(())
}

fn refusals(fixture: &Fixture) -> anyhow::Result<()> {
    for (request, code, detail) in [
        ("DELETE /volumes/vm%2Fa?force=true", "in_use", "spline nvme rm vm/a"),
        (r#"POST /volumes/vm%2Fa/rename {"name":"x"}"#, "in_use", "spline nvme rm vm/a"),
        ("POST /snapshots/vm%2Fa@1/rollback", "in_use", "spline nvme rm vm/a"),
        ("GET /volumes/c/nvme", "not_found", "no NVMe export"),
        ("DELETE /volumes/c/nvme/hosts/nqn.a", "not_found", "no NVMe export"),
        ("PUT /volumes/x/nvme", "not_found", "no such volume"),
        (r#"PUT /volumes/c/nvme {"portals":["name"]}"#, "invalid", "portal=name"),
        (r#"PUT /volumes/c/nvme {"portals":["[::1]:1","[::1]:1"]}"#, "invalid", "each once"),
        (r#"PUT /volumes/c/nvme {"hosts":["nqn.a"]}"#, "invalid", "networks=0"),
        (r#"PUT /volumes/c/nvme/hosts/nqn.a {"networks":["::/129"]}"#, "invalid", "not a network"),
        ("DELETE /volumes/vm%2Fa/nvme/hosts/nqn.B:c%2Fd", "invalid", "listed=nqn.b:c/d"),
        ("DELETE /volumes/vm%2Fa/nvme/hosts/nqn.typo", "invalid", "no host was denied"),
        ("DELETE /volumes/c/nvme/hosts/web1", "invalid", "hostnqn"),
        ("DELETE /volumes/c/nvme/hosts/%FF", "invalid", "UTF-8"),
    ] {
        let answer = fixture.api.call(&fixture.admin, request)?;
        let fits = answer.json()["code"] == code && answer.text.contains(detail);
        ensure!(fits, "{request}: {answer:?}");
    }
    Ok(())
}

mod soak {
    use super::*;

    #[test]
    fn a_maintenance_waits_until_another_portal_serves() -> anyhow::Result<()> {
        let mut fixture = Fixture::start()?;
        let cluster = &mut fixture.cluster;
        let (_gateway, socket) = cluster.second_gateway()?;
        let other = cluster.start_portal("other", &cluster.gateway_socket())?;
        let mut portal = cluster.start_portal("portal", &socket)?;

        // A chunkserver and a portal move to a host of their own.
        let ports = spline_harness::ports::free(2)?;
        let [disk, first] = [0, 1].map(|at| format!("127.0.0.2:{}", ports[at].port()));
        for (process, address) in
            [(&mut cluster.chunkservers[0], &disk), (&mut portal.process, &first)]
        {
            process.add_arguments(&["--listen", address, "--advertise", address]);
            process.restart()?;
        }

        fixture.spline("volume create a 1M")?;
        fixture.spline(&format!("nvme export a --portal {first}"))?;
        wait_until("the export alone to hinder the maintenance", START_LIMIT, || {
            let refused = fixture.spline("cluster maintain 127.0.0.2 --wait 1s").err();
            Ok(refused.filter(|why| format!("{why:#}").contains("1 NVMe exports")))
        })?;

        fixture.spline("cluster keep 127.0.0.2")?;
        fixture.spline(&format!("nvme export a --portal {first} --portal {}", other.address))?;
        fixture.spline("cluster maintain 127.0.0.2")?;
        assert_eq!(fixture.spline("nvme ls a")?[0]["portals"][1]["state"], "serving");
        Ok(())
    }
}
