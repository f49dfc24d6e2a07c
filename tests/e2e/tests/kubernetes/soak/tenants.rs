//! Two Kubernetes clusters, each with the release of a tenant, share one Spline cluster.

use super::chart::Chart;
use super::objects::bind;
use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_harness::Kubernetes;
use spline_harness::kubernetes::NodeKind;

/// A tenant's release, with one claim.
struct Release<'a> {
    chart: Chart<'a>,
    volume: String,
    token: Value,
}

impl<'a> Release<'a> {
    /// `operator` has the Spline cluster.
    fn install(
        operator: &Kubernetes,
        kubernetes: &'a Kubernetes,
        tenant: &str,
    ) -> anyhow::Result<Self> {
        let spline =
            |line: &str| operator.spline(&Vec::from_iter(line.replace('_', tenant).split(' ')));
        spline("tenant add _ --size 5G")?;
        let token = spline("token add _-csi --role operator --tenant _")?;
        let signer = spline("token add _-nodes --role signer --tenant _")?;
        let host = spline("host add _-signer --tenant _")?;

        let mut chart = Chart::new(kubernetes)?;
        chart.store_tokens(&token, &signer, &host[0])?;
        chart.values["external"] = json!({"mds": [operator.cluster()?.mds_address()]});
        chart.values["tenant"] = tenant.into();
        chart.install()?;

        let volume = format!("{tenant}/{}", bind(kubernetes, "data", "spline", &json!({}))?);
        Ok(Self { chart, volume, token })
    }

    /// Runs a script with the tenant's token, where the node's key lies.
    fn shell(&self, script: &str) -> anyhow::Result<String> {
        let token = self.token["token"].as_str().context("no token")?;
        self.chart.shell("data", "node1", &format!("export SPLINE_TOKEN={token}; {script}"))
    }
}

#[test]
fn two_releases_of_two_tenants_share_one_cluster() -> anyhow::Result<()> {
    Kubernetes::run(|first| {
        first.add_nodes(NodeKind::Host, 1)?;
        first.start_spline()?;
        Kubernetes::run(|second| {
            second.add_nodes(NodeKind::Host, 1)?;
            first.share_spline_with(second)?;
            let red = Release::install(first, first, "red")?;
            let blue = Release::install(first, second, "blue")?;

            for (own, other, tenant) in [(&red, &blue, "red"), (&blue, &red, "blue")] {
                own.shell(&format!(
                    "head -c 1M /dev/urandom >/tmp/image; spline volume load /tmp/image {tenant}/a
                    test \"$(spline volume save {tenant}/a - | sha256sum)\" = \"$(sha256sum </tmp/image)\""
                ))?;
                let listed = own.shell("SPLINE_TOKEN= spline volume ls")?;
                ensure!(
                    listed.contains(&own.volume) && !listed.contains(&other.volume),
                    "{listed}"
                );

                let export =
                    format!("SPLINE_TOKEN= spline nbd export {} --socket /tmp/s", other.volume);
                let refusal = own.shell(&export).err().context("it has the other's volume")?;
                ensure!(format!("{refusal:#}").contains(&format!("with {tenant}/")), "{refusal:#}");
                own.chart.ensure_no_trouble()?;
            }

            let hosts = first.spline(&["host", "ls"])?;
            for tenant in ["red", "blue"] {
                let mut all = hosts["hosts"].as_array().into_iter().flatten();
                let node = all.find(|it| it["name"] == format!("{tenant}-k8s-node1"));
                ensure!(
                    node.is_some_and(|it| it["roles"] == json!([format!("tenant:{tenant}")])),
                    "{hosts}"
                );
            }
            Ok(())
        })
    })
}
