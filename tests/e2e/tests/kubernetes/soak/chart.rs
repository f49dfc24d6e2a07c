//! Installs the chart as the manual says, and finds its pods.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use spline_harness::Kubernetes;
use spline_harness::kubernetes::{NodeKind, STEP_LIMIT};

const CHART: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../integrations/kubernetes/helm/spline");
pub(crate) const NAMESPACE: &str = "--namespace=spline";

/// The release `spline`.
pub(crate) struct Chart<'a> {
    kubernetes: &'a Kubernetes,
    /// Those of the next [`Chart::install`].
    pub(crate) values: Value,
}

impl<'a> Chart<'a> {
    /// Not installed yet. Has the classes `spline`, `xfs` and `migratable`.
    pub(crate) fn new(kubernetes: &'a Kubernetes) -> anyhow::Result<Self> {
        kubernetes.kubectl(&["create", "namespace", "spline"])?;
        let classes = json!({
            "xfs": {"parameters": {"csi.storage.k8s.io/fstype": "xfs"}},
            "migratable": {"parameters": {"migratable": "true"}},
        });
        Ok(Self { kubernetes, values: json!({"storageClasses": classes}) })
    }

    /// Installs the driver for a cluster outside of Kubernetes. `node1` is a host node, and gets
    /// the controller and the signer. The `others` get all later pods.
    pub(crate) fn external(
        kubernetes: &'a mut Kubernetes,
        nodes: (NodeKind, usize),
    ) -> anyhow::Result<Self> {
        Self::external_by(kubernetes, nodes, Kubernetes::start_spline)
    }

    /// As [`Self::external`], with a cluster that `start` makes.
    pub(crate) fn external_by(
        kubernetes: &'a mut Kubernetes,
        (kind, others): (NodeKind, usize),
        start: fn(&mut Kubernetes) -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        kubernetes.add_nodes(NodeKind::Host, 1)?;
        start(kubernetes)?;
        kubernetes.add_nodes(kind, others)?;
        let mut chart = Self::new(kubernetes)?;
        let token = |role, prefix| {
            kubernetes.spline(&["token", "add", role, "--role", role, "--prefix", prefix])
        };
        let host = kubernetes.spline(&["host", "add", "kubernetes-signer", "--only", "gateway"])?;
        chart.store_tokens(&token("operator", "k8s/")?, &token("signer", "k8s-")?, &host[0])?;

        let others = "--selector=kubernetes.io/hostname!=node1";
        kubernetes.kubectl(&["cordon", others])?;
        chart.values["external"] = json!({"mds": [kubernetes.cluster()?.mds_address()]});
        chart.install()?;
        kubernetes.kubectl(&["uncordon", others])?;
        kubernetes.kubectl(&["cordon", "node1"])?;
        Ok(chart)
    }

    /// Makes the Secrets from the answers of `spline token add` and `spline host add`.
    pub(crate) fn store_tokens(
        &self,
        operator: &Value,
        signer: &Value,
        host: &Value,
    ) -> anyhow::Result<()> {
        let signer = json!({"signer-token": signer["token"], "join-token": host["token"]});
        let operator = json!({"token": operator["token"]});
        for (name, data) in [("spline-token", operator), ("spline-signer-tokens", signer)] {
            let metadata = json!({"name": name, "namespace": "spline"});
            let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data});
            self.kubernetes.apply(&secret.to_string())?;
        }
        Ok(())
    }

    pub(crate) fn kubernetes(&self) -> &'a Kubernetes {
        self.kubernetes
    }

    /// Installs or upgrades, and waits until all pods are ready.
    pub(crate) fn install(&self) -> anyhow::Result<()> {
        self.begin_install()?;
        self.wait_for_pods()
    }

    pub(crate) fn wait_for_pods(&self) -> anyhow::Result<()> {
        let limit = format!("--timeout={}s", STEP_LIMIT.as_secs());
        // An upgrade does not replace the holders.
        let rolled = "--selector=app.kubernetes.io/component!=holder";
        let all = ["rollout", "status", &limit, "daemonsets,deployments", rolled, NAMESPACE];
        self.kubernetes.kubectl(&all).map(drop)
    }

    pub(crate) fn begin_install(&self) -> anyhow::Result<()> {
        let file = self.kubernetes.dir().join("values.json");
        std::fs::write(&file, self.values.to_string())?;
        let values = format!("--values={}", file.display());
        self.kubernetes
            .helm(&["upgrade", "--install", "spline", CHART, NAMESPACE, &values])
            .map(drop)
    }

    /// What one template gives for a cluster on three nodes, with this setting.
    pub(crate) fn render(&self, template: &str, setting: &str) -> anyhow::Result<String> {
        let only = format!("--show-only=templates/{template}.yaml");
        let nodes = "--set=storage.nodes={a,b,c}";
        self.kubernetes.helm(&["template", "spline", CHART, nodes, &only, "--set", setting])
    }

    pub(crate) fn uninstall(&self) -> anyhow::Result<()> {
        self.kubernetes.helm(&["uninstall", "spline", NAMESPACE])?;
        self.kubernetes.wait_for(&["pods", "--all", NAMESPACE], "delete")
    }

    /// The pods of a component, also those that are ending.
    pub(crate) fn pods(&self, component: &str) -> anyhow::Result<Vec<Value>> {
        let selector = format!("--selector=app.kubernetes.io/component={component}");
        Ok(serde_json::from_value(
            self.kubernetes.get(&["pods", NAMESPACE, &selector])?["items"].take(),
        )?)
    }

    /// Waits until the component has a pod on the node that is ready, and returns it.
    pub(crate) fn pod(&self, component: &str, node: &str) -> anyhow::Result<Value> {
        self.kubernetes.wait_until(&format!("the {component} pod of {node}"), || {
            let mut pods = self.pods(component)?.into_iter();
            Ok(pods.find(|pod| pod["spec"]["nodeName"] == node && is_ready(pod)))
        })
    }

    /// Deletes a pod, and returns the next one when it is ready.
    pub(crate) fn replace(&self, component: &str, node: &str) -> anyhow::Result<Value> {
        let old = self.pod(component, node)?;
        self.kubernetes.kubectl(&["delete", "pod", NAMESPACE, name(&old)?])?;
        self.pod(component, node)
    }

    /// Runs a script in a pod of the chart.
    pub(crate) fn shell(
        &self,
        component: &str,
        node: &str,
        script: &str,
    ) -> anyhow::Result<String> {
        let pod = self.pod(component, node)?;
        self.kubernetes.kubectl(&["exec", NAMESPACE, name(&pod)?, "--", "sh", "-ec", script])
    }

    /// Deletes all claims, and checks that nothing is left of their volumes.
    pub(crate) fn delete_claims(&self) -> anyhow::Result<()> {
        self.kubernetes.kubectl(&["delete", "pvc", "--all", "--wait=false"])?;
        self.kubernetes.wait_until("the end of all claims and volumes", || {
            Ok((self.kubernetes.get(&["pvc,pv"])?["items"] == json!([])).then_some(()))
        })?;

        let volumes = self.kubernetes.spline(&["volume", "ls"])?;
        ensure!(volumes == json!([]), "volumes have leaked: {volumes}");
        Ok(())
    }

    /// Fails if a container has crashed, or a pod has lacked a right.
    pub(crate) fn ensure_no_trouble(&self) -> anyhow::Result<()> {
        let pods = self.kubernetes.get(&["pods", NAMESPACE])?;
        for pod in pods["items"].as_array().context("a list")? {
            let log = self.kubernetes.kubectl(&["logs", NAMESPACE, name(pod)?])?;
            let restarts = &pod["status"]["containerStatuses"][0]["restartCount"];
            ensure!(restarts == 0 && !log.contains("is forbidden"), "{}: {log}", name(pod)?);
        }
        Ok(())
    }
}

pub(crate) fn name(object: &Value) -> anyhow::Result<&str> {
    object["metadata"]["name"].as_str().context("an object without a name")
}

pub(crate) fn is_ready(pod: &Value) -> bool {
    pod["status"]["containerStatuses"][0]["ready"] == true
        && pod["metadata"]["deletionTimestamp"].is_null()
}
