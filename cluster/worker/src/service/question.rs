//! Answers one question of the metadata server about a store. Each may be asked twice.

use super::translate::{self, Failed};
use crate::Shared;
use futures_util::{StreamExt, TryStreamExt, stream};
use spline_backup::{Error, Listed, Store};
use spline_rpc::mds as pb;
use spline_rpc::mds::store_question::Question;
use std::sync::Arc;
use std::time::Duration;

/// Longest time for a question. The metadata server waits a minute.
const LIMIT: Duration = Duration::from_secs(55);
/// Volumes whose backups are listed at once, because each waits for several requests in a row.
const FAMILIES_AT_ONCE: usize = 16;

pub(super) async fn run(shared: Arc<Shared>, asked: pb::StoreQuestion) {
    let kind = match asked.question {
        Some(Question::Test(_)) => "test",
        Some(Question::List(_)) => "list",
        Some(Question::Delete(_)) => "delete",
        Some(Question::Pin(_)) => "pin",
        Some(Question::Unpin(_)) => "unpin",
        None => "unknown",
    };
    let mut answer = pb::StoreAnswer { question: asked.id, ..Default::default() };
    let late = |_| {
        Err(Error::Unavailable(format!("the store is too slow, check it: limit={}s", LIMIT.as_secs())).into())
    };
    let result = tokio::time::timeout(LIMIT, find(&shared, asked, &mut answer)).await.unwrap_or_else(late);
    shared.metrics.questions.count(kind, if result.is_ok() { "ok" } else { "failed" });
    if let Err(Failed(failure)) = result {
        tracing::warn!(kind, error = failure.message, "a question about a store has failed");
        answer.failure = Some(failure);
    }
    if let Err(error) = shared.mds.answer(answer).await {
        tracing::warn!(kind, %error, "an answer has not reached the metadata server");
    }
}

async fn find(shared: &Shared, asked: pb::StoreQuestion, answer: &mut pb::StoreAnswer) -> Result<(), Failed> {
    let place = translate::place(asked.store);
    let store = shared.stores.open(&place)?;
    match asked.question.ok_or_else(Failed::unknown)? {
        Question::Test(_) => drop(store.probe().await?),
        Question::List(filter) => {
            let found = list(&store, filter).await?;
            answer.backups = found.into_iter().map(|listed| translate::listed(&place.name, listed)).collect();
        }
        Question::Delete(backup) => store.delete(&translate::backup(Some(backup))?).await.map(drop)?,
        Question::Pin(pin) => {
            let info = store.pin(&translate::backup(pin.backup)?, &pin.user).await?;
            answer.segments = info.segments.iter().map(|index| index.get()).collect();
        }
        Question::Unpin(pin) => store.unpin(&translate::backup(pin.backup)?, &pin.user).await?,
    }
    Ok(())
}

async fn list(store: &Store, filter: pb::BackupAddress) -> Result<Vec<Listed>, Error> {
    let (families, only) = match translate::matches(store, Some(filter)).await {
        Err(Error::NotFound(_)) => return Ok(Vec::new()),
        found => found?,
    };
    let lists = stream::iter(families).map(|family| async move { store.list(&family).await });
    let mut all = lists.buffered(FAMILIES_AT_ONCE).try_concat().await?;
    all.retain(|listed| only.is_none_or(|id| listed.backup.id == id));
    Ok(all)
}
