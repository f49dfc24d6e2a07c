//! The HTTP API: a move that keeps the name, and what a token with a prefix learns of it.

use anyhow::ensure;
use serde_json::json;
use spline_harness::cluster::START_LIMIT;
use spline_harness::{Cluster, wait_until};

#[test]
fn a_token_moves_its_own_volume_and_learns_no_other_name() -> anyhow::Result<()> {
    let cluster = Cluster::for_moves()?;
    let (api, token) =
        (cluster.start_api("")?, cluster.add_token("team --role operator --prefix a/")?);
    let made =
        api.json(&token, r#"PUT /volumes/a%2Fdb {"size_bytes":1048576,"limits":{"iops":50}}"#)?;
    assert_eq!(made["limits"]["iops"], 50);
    let other =
        api.call(&token, r#"PUT /volumes/a%2Fdb {"size_bytes":1048576,"limits":{"iops":60}}"#)?;
    assert_eq!(other.status, 409);

    let request = r#"PUT /volumes/a%2Fdb/move {"pool":"cold","encrypt":true}"#;
    assert_eq!(api.call(&token, request)?.status, 202);
    wait_until("the switch", START_LIMIT, || {
        Ok((api.call(&token, request)?.status == 200).then_some(()))
    })?;
    let moved = api.json(&token, "DELETE /volumes/a%2Fdb/move")?;
    assert_eq!(
        (&moved["pool"], &moved["key"], &moved["limits"]),
        (&json!("cold"), &json!("main"), &made["limits"])
    );

    cluster.spline(&["volume", "move", "a/db", "secret"])?;
    for request in
        [request, "PUT /snapshots/a%2Fdb@1 {}", r#"PATCH /volumes/a%2Fdb {"size_bytes":2097152}"#]
    {
        let said = format!("{:?}", api.json(&token, request));
        ensure!(said.contains("moved_to=(other)") && !said.contains("secret"), "{request}: {said}");
    }
    Ok(())
}
