//! Answers one question of the metadata server about a store. Each may be asked twice.

use super::conversions::{self, Failure};
use crate::{Shared, metrics};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_backup::{Error, ListedBackup, ProbeReport, Store, StoreSpec};
use spline_rpc::mds as pb;
use spline_rpc::mds::store_question::Question;
use std::sync::Arc;
use std::time::Duration;

/// Longest time for a question. The metadata server waits a minute.
const LIMIT: Duration = Duration::from_secs(55);
/// Longest time for the few small requests that compare two stores.
const COMPARISON_LIMIT: Duration = Duration::from_secs(10);
/// Longest time for the listings of a store and its copy. `backup store add` may wait for two.
const CONTENT_LIMIT: Duration = Duration::from_secs(20);
/// Longest time for a look at a store. `backup store add` waits for that of every worker.
const LOOK_LIMIT: Duration = Duration::from_secs(5);
/// Volumes whose backups are listed at once, because each waits for several requests in a row.
const FAMILIES_AT_ONCE: usize = 16;

pub(super) async fn run(shared: Arc<Shared>, asked: pb::StoreQuestion) {
    let kind = match asked.question {
        Some(Question::Test(_) | Question::Look(_) | Question::Compare(_)) => "test",
        Some(Question::List(_)) => "list",
        Some(Question::Delete(_)) => "delete",
        Some(Question::Pin(_)) => "pin",
        Some(Question::Unpin(_)) => "unpin",
        None => "unknown",
    };
    let mut answer = pb::StoreAnswer { question: asked.id, ..Default::default() };
    let spec = conversions::store_spec(asked.store);
    let late = |_| {
        Err(Error::Unavailable(format!("it is too slow, check it: limit={}s", LIMIT.as_secs())))
    };
    let result = match asked.question {
        Some(question) => {
            let found = find(&shared, &spec, question, asked.others, &mut answer);
            let found = tokio::time::timeout(LIMIT, found).await;
            found.unwrap_or_else(late).map_err(|error| Failure::at(&spec.name, error))
        }
        None => Err(Failure::unknown()),
    };

    metrics::count(&shared.metrics.questions, kind, if result.is_ok() { "ok" } else { "failed" });
    if let Err(Failure(failure)) = result {
        tracing::warn!(kind, error = failure.message, "a question about a store has failed");
        answer.failure = Some(failure);
    }
    if let Err(error) = shared.mds.answer(answer).await {
        tracing::warn!(kind, %error, "an answer has not reached the metadata server");
    }
}

async fn find(
    shared: &Shared,
    spec: &StoreSpec,
    question: Question,
    others: Vec<pb::BackupStore>,
    answer: &mut pb::StoreAnswer,
) -> Result<(), Error> {
    let store = shared.stores.open(spec)?;
    match question {
        Question::Test(_) => {
            let ProbeReport { is_new, read_only, warnings } = store.probe().await?;
            (answer.is_new, answer.warnings) = (is_new, warnings);
            answer.unwritable = read_only.filter(|_| !spec.read_only).unwrap_or_default();
            answer.marker = store.ensure_marker().await?.unwrap_or_default();
            compare(shared, &store, others, answer).await;
        }
        Question::Look(_) => {
            let late = Error::Unavailable(format!(
                "it does not answer, check it: limit={}s",
                LOOK_LIMIT.as_secs()
            ));
            tokio::time::timeout(LOOK_LIMIT, look(&store, answer)).await.map_err(|_| late)??;
        }
        Question::Compare(_) => {
            let original = conversions::store_spec(others.into_iter().next());
            let original = shared.stores.open(&original)?;
            answer.missing_key = Box::pin(find_missing(&store, &original)).await?;
        }
        Question::List(filter) => {
            let found = list(&store, filter).await?;
            answer.backups =
                found.into_iter().map(|listed| conversions::listed(&spec.name, listed)).collect();
        }
        Question::Delete(backup) => {
            answer.full = store.delete(&conversions::backup(Some(backup))?).await?.was_full
        }
        Question::Pin(pin) => {
            let backup = conversions::backup(pin.backup)?;
            let info = match store.pin(&backup, &pin.user).await {
                Err(why @ (Error::ReadOnly(_) | Error::Full(_))) if pin.optional => {
                    answer.unwritable = why.to_string();
                    store.info(&backup).await?
                }
                pinned => pinned?,
            };
            answer.segments = info.segments.iter().map(|index| index.get()).collect();
            answer.data_bytes = Some(info.data_bytes);
        }
        Question::Unpin(pin) => store.unpin(&conversions::backup(pin.backup)?, &pin.user).await?,
    }
    Ok(())
}

async fn look(store: &Store, answer: &mut pb::StoreAnswer) -> Result<(), Error> {
    answer.marker = store.marker().await?.id().unwrap_or_default();
    answer.is_new = store.is_new().await?;
    Ok(())
}

/// A key that a copy lacks, or an empty one. `None` if its original is not there.
async fn find_missing(copy: &Store, original: &Store) -> Result<Option<String>, Error> {
    let marker = copy.marker().await?;
    if tokio::time::timeout(LOOK_LIMIT, original.marker()).await != Ok(Ok(marker)) {
        return Ok(None);
    }

    let late = Error::Unavailable(format!("it takes too long: limit={}s", CONTENT_LIMIT.as_secs()));
    let missing = tokio::time::timeout(CONTENT_LIMIT, copy.first_missing_of(original)).await;
    Ok(Some(missing.map_err(|_| late)??.unwrap_or_default()))
}

/// Looks for another store that is the same place. One that is away must not keep a new store from
/// being added.
async fn compare(
    shared: &Shared,
    store: &Store,
    others: Vec<pb::BackupStore>,
    answer: &mut pb::StoreAnswer,
) {
    let compare = |other| async move {
        let other = conversions::store_spec(Some(other));
        let is_same = async { store.same_as(&shared.stores.open(&other)?).await };
        let is_same = tokio::time::timeout(COMPARISON_LIMIT, is_same).await;
        (other.name, is_same.ok().and_then(Result::ok))
    };
    for (name, is_same) in join_all(others.into_iter().map(compare)).await {
        match is_same {
            Some(true) => answer.same_as = name,
            Some(false) => {}
            None => answer.warnings.push(format!(
                "store {name} does not answer; make sure that it is not the same place as this one"
            )),
        }
    }
}

async fn list(store: &Store, filter: pb::BackupAddress) -> Result<Vec<ListedBackup>, Error> {
    let (families, only) = match conversions::matches(store, Some(filter)).await {
        Err(Error::NotFound(_)) => return Ok(Vec::new()),
        found => found?,
    };
    let lists = stream::iter(families).map(|family| async move { store.list(&family).await });
    let mut all = lists.buffered(FAMILIES_AT_ONCE).try_concat().await?;
    all.retain(|listed| only.is_none_or(|id| listed.backup.id == id));
    Ok(all)
}
