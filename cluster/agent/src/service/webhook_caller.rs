//! Calls the webhooks from a metadata host.
//!
//! The metadata leader lets one agent tell the causes of the status, and passes on to the others
//! what that one has delivered. That there is no leader, each agent tells by itself.

use super::reporter::LOOK;
use crate::metrics::Metrics;
use crate::notifier::{Cause, Message, Notices, Notifier};
use crate::webhook::Webhook;
use futures_util::FutureExt;
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Failure, Leader};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// A notifier, and its messages that are on their way: one for each webhook at most.
struct Channel {
    notifier: Notifier,
    sending: BTreeMap<String, (Message, JoinHandle<anyhow::Result<()>>)>,
}

pub(super) struct WebhookCaller {
    /// Kept only in memory, because their URLs are secrets.
    webhooks: BTreeMap<String, Webhook>,
    cluster: String,
    causes: Channel,
    missing_leader: Channel,
    /// The leader has chosen this agent.
    notifies: bool,
    metrics: Metrics,
}

impl WebhookCaller {
    pub(super) fn new(notify_after: Duration, metrics: Metrics) -> Self {
        let channel =
            || Channel { notifier: Notifier::new(notify_after), sending: BTreeMap::new() };
        Self {
            webhooks: BTreeMap::new(),
            cluster: String::new(),
            causes: channel(),
            missing_leader: channel(),
            notifies: false,
            metrics,
        }
    }

    /// Fetches the webhooks, and adds what is known of them to a report.
    pub(super) async fn prepare(
        &mut self,
        leader: &Leader,
        report: &mut pb::AgentReport,
    ) -> Result<(), Failure> {
        let answer =
            leader.ask(LOOK, pb::alerts::FetchWebhooks, pb::ListWebhooksRequest {}).await?;
        self.cluster = answer.cluster.map(|id| id.to_string()).unwrap_or_default();
        let plain = |pb::Webhook { name, url, format }| (name, Webhook { url, format });
        self.webhooks = answer.message.webhooks.into_iter().map(plain).collect();
        for channel in [&mut self.causes, &mut self.missing_leader] {
            channel.notifier.set_webhooks(&Vec::from_iter(self.webhooks.keys()));
        }

        report.may_notify = true;
        if self.notifies {
            let notifier = &self.causes.notifier;
            let causes = notifier.delivered().map(|all| all.clone().into_iter().collect());
            report.delivered = causes.map(|causes| pb::Notices { causes });
            let failures = notifier.failures().map(|(name, error)| pb::WebhookFailure {
                name: name.clone(),
                error: error.clone(),
            });
            report.webhook_failures = failures.collect();
        }
        Ok(())
    }

    /// Takes the leader's answer to the report.
    pub(super) async fn obey(
        &mut self,
        leader: &Leader,
        orders: pb::AgentOrders,
    ) -> Result<(), Failure> {
        if let Some(delivered) = orders.delivered.filter(|_| !self.notifies) {
            self.causes.notifier.adopt(Notices::from_iter(delivered.causes));
        }
        self.notifies = orders.notifies;

        if self.notifies && !self.webhooks.is_empty() {
            let status = leader.ask(LOOK, pb::cluster::Status, pb::StatusRequest {}).await?.message;
            // A new leader has not heard all servers, and lacks the causes that go on.
            if !status.warnings.iter().any(|warning| warning.kind == "starting") {
                let causes = Vec::from_iter(status.causes.into_iter().map(cause));
                self.causes.notifier.observe(&causes, Instant::now());
            }
        }
        Ok(())
    }

    pub(super) fn note_leader(&mut self, has_answered: bool) {
        let host = spline_trust::current().host().map(|host| host.name.to_string());
        let text = format!(
            "{} reaches no metadata leader; start the hosts that are down, and see spline mds status",
            host.as_deref().unwrap_or("this host")
        );
        let cause = Cause { id: "no_leader".into(), text, is_critical: true, is_muted: false };
        let causes = Vec::from_iter((!has_answered).then_some(cause));
        self.missing_leader.notifier.observe(&causes, Instant::now());
    }

    /// Takes the outcome of messages, and begins to send those that are due.
    pub(super) fn deliver(&mut self) {
        let (title, now) = (format!("Spline cluster {:.8}", self.cluster), Instant::now());
        for (channel, may_send) in
            [(&mut self.causes, self.notifies), (&mut self.missing_leader, true)]
        {
            let ended = channel.sending.extract_if(.., |_, (_, task)| task.is_finished());
            for (name, (message, task)) in ended {
                let outcome = task.now_or_never().and_then(Result::ok);
                let outcome = outcome.unwrap_or_else(|| Err(anyhow::anyhow!("it was not sent")));
                if let Err(error) = &outcome {
                    tracing::warn!(webhook = name, %error, "a webhook has not taken a message");
                }
                self.metrics.count_message(&name, outcome.is_ok());
                channel.notifier.sent(message, outcome.map_err(|it| it.to_string()), now);
            }

            for message in channel.notifier.messages(&title, now).into_iter().filter(|_| may_send) {
                let (name, text) = (message.webhook.clone(), message.text.clone());
                let Some(webhook) = self.webhooks.get(&name).cloned() else { continue };
                let send = || tokio::spawn(async move { webhook.send(&text).await });
                channel.sending.entry(name).or_insert_with(|| (message, send()));
            }
        }
    }
}

fn cause(cause: pb::Cause) -> Cause {
    let is_critical = cause.severity == "critical";
    // Whoever has begun a maintenance knows of it.
    let is_muted = cause.muted_ms > 0 || (cause.kind == "maintenance" && !is_critical);
    let text = match &*cause.next_step {
        "" => cause.text,
        step => format!("{}; {step}", cause.text),
    };
    Cause { id: cause.id, text, is_critical, is_muted }
}
