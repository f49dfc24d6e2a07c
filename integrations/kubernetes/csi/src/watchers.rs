//! Does the work of Kubernetes' sidecars: follows claims, volumes, classes and snapshots, and calls
//! the [`Controller`].
//!
//! Each object is brought to its goal from whatever state it has. A finalizer is set before
//! anything is made for an object, so the process may be killed at any point.

mod capacity;
mod claims;
mod quantity;
mod snapshot_api;
mod snapshots;
mod volumes;

use crate::controller::Controller;
use futures_util::StreamExt;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::runtime::controller::{Action, Config};
use kube::runtime::events::{Event, EventType, Recorder};
use kube::runtime::watcher;
use kube::{Api, Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// Objects of one kind that are worked on at a time.
const CONCURRENCY: u16 = 16;
/// Longest time for one object.
const STEP_LIMIT: Duration = Duration::from_secs(60);
/// Shortest and longest pause before a failed step is repeated.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Longest note of an event, bytes.
const NOTE_BYTES_MAX: usize = 1024;
/// How long one request of a watch lasts. Only its end shows that an API server has died.
const WATCH_SECONDS: u32 = 40;

/// What each step works with.
struct Context {
    client: Client,
    controller: Controller,
    events: Recorder,
}

/// Runs for ever.
pub async fn run(client: Client, controller: Controller) {
    let events = Recorder::new(client.clone(), crate::DRIVER.into());
    let context = Arc::new(Context { client: client.clone(), controller, events });

    tokio::join!(
        watch(&context, Api::all(client.clone()), (), "ReconcileClaim", claims::reconcile),
        watch(&context, Api::all(client.clone()), (), "ReconcileVolume", volumes::reconcile),
        watch(&context, Api::all(client.clone()), (), "ReportCapacity", capacity::reconcile),
        snapshots::watch_all(&context),
    );
}

/// The settings of all watches.
pub(crate) fn watch_config() -> watcher::Config {
    watcher::Config::default().timeout(WATCH_SECONDS)
}

/// Calls `step` for each object of a kind, at each change and after each failure. A failure becomes
/// an event of the object.
async fn watch<K, F>(
    context: &Arc<Context>,
    api: Api<K>,
    kind: K::DynamicType,
    operation: &'static str,
    step: impl Fn(Arc<Context>, Arc<K>) -> F,
) where
    K: Resource + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    K::DynamicType: Clone + Debug + Eq + Hash + Unpin + Send + Sync,
    F: Future<Output = anyhow::Result<Action>> + Send + 'static,
{
    let reconcile = |object: Arc<K>, context: Arc<Context>| {
        let work =
            tokio::time::timeout(STEP_LIMIT, step(Arc::clone(&context), Arc::clone(&object)));
        let reference = object.object_ref(&kind);
        async move {
            let work = async { work.await.map_err(anyhow::Error::from).flatten().map_err(status) };
            let done = context.controller.metrics.call(operation, work).await;
            if let Err(status) = &done
                && status.code() != Code::Aborted
            {
                let note = status.message();
                let event = Event {
                    type_: EventType::Warning,
                    reason: format!("{operation}Failed"),
                    note: Some(note[..note.floor_char_boundary(NOTE_BYTES_MAX)].to_owned()),
                    action: operation.into(),
                    secondary: None,
                };
                // The log has it in any case.
                let published = context.events.publish(&event, &reference);
                let _ = tokio::time::timeout(STEP_LIMIT, published).await;
            }
            done.map(tonic::Response::into_inner)
        }
    };

    kube::runtime::Controller::new_with(api, watch_config(), kind.clone())
        .with_config(Config::default().concurrency(CONCURRENCY))
        .run(
            reconcile,
            |object, status, _| Action::requeue(pause(&*object, status)),
            context.clone(),
        )
        .for_each(|result| async {
            if let Err(kube::runtime::controller::Error::QueueError(error)) = result {
                tracing::warn!(operation, %error, "can not watch Kubernetes, trying again");
            }
        })
        .await;
}

/// `Aborted` stands for a race that the next attempt will win.
fn status(error: anyhow::Error) -> Status {
    match (error.downcast_ref::<Status>(), error.downcast_ref::<kube::Error>()) {
        (Some(status), _) => Status::new(status.code(), status.message()),
        (_, Some(kube::Error::Api(refusal))) if refusal.is_conflict() => {
            Status::aborted(refusal.message.clone())
        }
        (_, Some(kube::Error::Api(refusal))) => Status::unknown(refusal.message.clone()),
        _ => Status::unknown(format!("{error:#}")),
    }
}

/// The pause grows with the time since the object was made or deleted, which needs no state.
fn pause(object: &impl Resource, status: &Status) -> Duration {
    let meta = object.meta();
    let since = meta.deletion_timestamp.as_ref().or(meta.creation_timestamp.as_ref());
    let age = since.and_then(|since| Timestamp::now().duration_since(since.0).try_into().ok());
    let age: Duration = age.filter(|_| status.code() != Code::Aborted).unwrap_or_default();
    (age / 4).clamp(PAUSES.0, PAUSES.1)
}

fn has_finalizer(object: &impl Resource, finalizer: &str) -> bool {
    object.finalizers().iter().any(|found| found == finalizer)
}

/// Adds or removes a finalizer. Fails if the object has changed meanwhile.
async fn set_finalizer<K>(api: &Api<K>, object: &K, name: &str, is_set: bool) -> kube::Result<()>
where
    K: Resource + Clone + Debug + DeserializeOwned,
{
    if has_finalizer(object, name) == is_set {
        return Ok(());
    }

    let others = object.finalizers().iter().map(String::as_str).filter(|found| *found != name);
    let finalizers = Vec::from_iter(others.chain(is_set.then_some(name)));
    let metadata =
        json!({ "resourceVersion": object.resource_version(), "finalizers": finalizers });
    match patch(api, object, json!({ "metadata": metadata })).await {
        Err(kube::Error::Api(refusal)) if refusal.is_not_found() && !is_set => Ok(()),
        patched => patched,
    }
}

async fn patch<K>(api: &Api<K>, object: &K, change: Value) -> kube::Result<()>
where
    K: Resource + Clone + Debug + DeserializeOwned,
{
    api.patch(&object.name_any(), &PatchParams::default(), &Patch::Merge(change)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_silent_watch_ends_within_a_minute() {
        assert!(matches!(watch_config().timeout, Some(1..60)));
    }
}
