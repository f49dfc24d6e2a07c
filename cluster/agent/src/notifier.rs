//! Decides what each webhook is told, and when. Pure: callers pass the time, and send.
//!
//! A message is the difference between the causes that last and those that its webhook knows. So
//! there is no queue: a webhook that was away gets one message with what still matters.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

/// Most messages to a webhook in an hour. Later changes wait, and go out together.
const MESSAGES_PER_HOUR: usize = 60;
const HOUR: Duration = Duration::from_hours(1);
/// The pause after a failure, which doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_mins(5);
/// ntfy turns a message of more than 4,096 bytes into a file.
const MESSAGE_BYTES_MAX: usize = 3500;
const TEXT_BYTES_MAX: usize = 500;
/// Most causes that are followed. They all fit into a report.
const CAUSES_MAX: usize = 100;
const CRITICAL: &str = "CRITICAL: ";
const WARNING: &str = "warning: ";

/// The text of each cause, after its severity, by id.
pub(crate) type Notices = BTreeMap<String, String>;

/// A cause in the status.
pub(crate) struct Cause {
    pub id: String,
    pub text: String,
    pub is_critical: bool,
    /// Nobody is told of it, nor is it called ended.
    pub is_muted: bool,
}

/// What is to be sent to a webhook.
pub(crate) struct Message {
    pub webhook: String,
    pub text: String,
    /// What the webhook knows once it has taken the text.
    notices: Notices,
}

#[derive(Default)]
struct Delivery {
    told: Notices,
    /// The times of the last messages.
    sent: VecDeque<Instant>,
    failure: Option<Failure>,
}

struct Failure {
    error: String,
    pause: Duration,
    retry_at: Instant,
}

pub(crate) struct Notifier {
    notify_after: Duration,
    /// The causes of which all webhooks should know.
    lasting: Notices,
    /// Since when each cause has been there, or away, without `lasting` saying so.
    changing: BTreeMap<String, Instant>,
    deliveries: BTreeMap<String, Delivery>,
}

impl Notifier {
    pub(crate) fn new(notify_after: Duration) -> Self {
        let (lasting, changing, deliveries) = Default::default();
        Self { notify_after, lasting, changing, deliveries }
    }

    /// A webhook that is new knows nothing.
    pub(crate) fn set_webhooks(&mut self, names: &[&String]) {
        self.deliveries.retain(|name, _| names.contains(&name));
        names.iter().for_each(|name| _ = self.deliveries.entry((*name).clone()).or_default());
    }

    /// Takes note of what another agent has delivered.
    pub(crate) fn adopt(&mut self, delivered: Notices) {
        for delivery in self.deliveries.values_mut() {
            (delivery.told, delivery.failure) = (delivered.clone(), None);
        }
        self.lasting = delivered;
        self.changing.clear();
    }

    /// What the webhooks know, unless that differs between them.
    pub(crate) fn delivered(&self) -> Option<&Notices> {
        let mut working = self.deliveries.values().filter(|it| it.failure.is_none());
        let first = &working.next()?.told;
        working.all(|it| it.told == *first).then_some(first)
    }

    /// Takes the causes of a status, the critical ones first.
    pub(crate) fn observe(&mut self, causes: &[Cause], now: Instant) {
        let audible = causes.iter().filter(|cause| !cause.is_muted).take(CAUSES_MAX);
        let present = Notices::from_iter(audible.map(|cause| (cause.id.clone(), notice(cause))));
        let begun = news(&self.lasting, &present).map(|(id, _)| id);
        let ended = self.lasting.keys().filter(|id| causes.iter().all(|cause| cause.id != **id));

        let since = |id: &String| (id.clone(), self.changing.get(id).copied().unwrap_or(now));
        self.changing = begun.chain(ended).map(since).collect();
        let is_due = |_: &String, since: &mut Instant| now - *since >= self.notify_after;
        for (id, _) in self.changing.extract_if(.., is_due) {
            match present.get(&id) {
                Some(text) => self.lasting.insert(id, text.clone()),
                None => self.lasting.remove(&id),
            };
        }
    }

    /// The messages that are due. Each begins with `title`.
    pub(crate) fn messages(&self, title: &str, now: Instant) -> Vec<Message> {
        let may_send = |it: &Delivery| {
            it.failure.as_ref().is_none_or(|failure| failure.retry_at <= now)
                && (it.sent.len() < MESSAGES_PER_HOUR || now - it.sent[0] >= HOUR)
        };
        let message = |(name, delivery): (&String, &Delivery)| {
            let text = text(title, &delivery.told, &self.lasting)?;
            Some(Message { webhook: name.clone(), text, notices: self.lasting.clone() })
        };
        self.deliveries.iter().filter(|(_, it)| may_send(it)).filter_map(message).collect()
    }

    /// Takes the outcome of a message.
    pub(crate) fn sent(&mut self, message: Message, outcome: Result<(), String>, now: Instant) {
        let Some(delivery) = self.deliveries.get_mut(&message.webhook) else { return };
        match outcome {
            Ok(()) => {
                (delivery.told, delivery.failure) = (message.notices, None);
                delivery.sent.push_back(now);
                if delivery.sent.len() > MESSAGES_PER_HOUR {
                    delivery.sent.pop_front();
                }
            }
            Err(error) => {
                let before = delivery.failure.as_ref().map(|failure| failure.pause);
                let pause = before.map_or(PAUSE_MIN, |pause| (pause * 2).min(PAUSE_MAX));
                delivery.failure = Some(Failure { error, pause, retry_at: now + pause });
            }
        }
    }

    /// The last error of each webhook that has not taken its message.
    pub(crate) fn failures(&self) -> impl Iterator<Item = (&String, &String)> {
        let behind = self.deliveries.iter().filter(|(_, it)| it.told != self.lasting);
        behind.filter_map(|(name, it)| Some((name, &it.failure.as_ref()?.error)))
    }
}

fn notice(cause: &Cause) -> String {
    let text = &cause.text[..cause.text.floor_char_boundary(TEXT_BYTES_MAX)];
    // A command must not be cut where it means something else.
    let rest = if text.len() < cause.text.len() { "… (see spline status)" } else { "" };
    format!("{}{text}{rest}", if cause.is_critical { CRITICAL } else { WARNING })
}

/// The causes that have begun, or have become critical.
fn news<'a>(old: &'a Notices, new: &'a Notices) -> impl Iterator<Item = (&'a String, &'a String)> {
    new.iter().filter(|(id, text)| {
        old.get(*id).is_none_or(|old| text.starts_with(CRITICAL) && !old.starts_with(CRITICAL))
    })
}

fn text(title: &str, told: &Notices, lasting: &Notices) -> Option<String> {
    let mut lines = Vec::from_iter(news(told, lasting).map(|(_, text)| text.clone()));
    lines.sort_by_key(|line| !line.starts_with(CRITICAL));
    lines.extend(told.iter().filter(|(id, _)| !lasting.contains_key(*id)).map(|(_, text)| {
        let text = text.trim_start_matches(CRITICAL).trim_start_matches(WARNING);
        format!("ended: {}", text.split(';').next().unwrap_or(text))
    }));

    let mut text = title.to_owned();
    for (at, line) in lines.iter().enumerate() {
        if text.len() + line.len() > MESSAGE_BYTES_MAX {
            return Some(format!("{text}\nand {} more; see spline status", lines.len() - at));
        }
        text = format!("{text}\n{line}");
    }
    (!lines.is_empty()).then_some(text)
}
