//! When each step of a pod's start happened, so that a pause can be split into its parts.

use super::chart::{NAMESPACE, name};
use anyhow::Context;
use serde_json::Value;
use spline_harness::{Kubernetes, Tool};

/// Steps that the pod's object tells, rounded down to seconds.
const FIELDS: [(&str, &str); 3] = [
    ("old pod gone", "/metadata/creationTimestamp"),
    ("kubelet begins", "/status/startTime"),
    ("container started", "/status/containerStatuses/0/state/running/startedAt"),
];
/// Steps that the first line with this text in a data pod's log tells.
const LINES: [(&str, &str); 3] = [
    ("driver runs", " started "),
    ("gateway ready", "ready: links at"),
    ("first device mapped", " mapped "),
];

/// Each step with its time, in seconds since 1970.
pub(crate) struct Timeline(Vec<(&'static str, f64)>);

impl Timeline {
    /// Leaves out the steps that the pod does not tell.
    pub(crate) fn of(kubernetes: &Kubernetes, pod: &Value) -> anyhow::Result<Self> {
        let mut steps = Vec::new();
        for (step, field) in FIELDS {
            if let Some(time) = pod.pointer(field).and_then(Value::as_str) {
                steps.push((step, seconds(time)?));
            }
        }

        let log = kubernetes.kubectl(&["logs", "--timestamps", NAMESPACE, name(pod)?])?;
        for (step, text) in LINES {
            if let Some(line) = log.lines().find(|line| line.contains(text)) {
                let (time, _) = line.split_once(' ').context("a line without a time")?;
                steps.push((step, seconds(time)?));
            }
        }
        Ok(Self(steps))
    }

    /// The steps, in seconds after `begin`.
    pub(crate) fn since(&self, begin: f64) -> String {
        let steps = self.0.iter().map(|(step, time)| format!("{step} {:+.1} s", time - begin));
        Vec::from_iter(steps).join(", ")
    }
}

fn seconds(time: &str) -> anyhow::Result<f64> {
    Ok(Tool::new("date").args(["--date", time, "+%s.%N"]).run()?.trim().parse()?)
}
