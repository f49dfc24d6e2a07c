//! Shows the cold data of a backup as a store, in which the folder of any tier has its objects. So
//! a restored file system reads them as it reads a tier. Must never know who reads the backup.

use crate::cold_table::{ColdObject, HEADER_BYTES, TABLE_START, Table, start_of};
use crate::reader::pieces;
use crate::store::{Activity, Answer, Backend, Item};
use crate::{Error, Metrics, Result, Store, TierObject};
use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::{FutureExt, TryFutureExt};
use spline_types::{ByteRange, Fault};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::OnceCell;

/// Reads a range of a backup that lies within one eighth.
pub(crate) type ReadPiece = Box<dyn Fn(ByteRange) -> Answer<'static, Bytes> + Send + Sync>;

impl Store {
    /// The objects of a backup whose bytes `read` gives. They can only be read.
    pub fn of_backup<F>(read: F) -> Self
    where
        F: Fn(ByteRange) -> BoxFuture<'static, Result<Bytes, Fault>> + Send + Sync + 'static,
    {
        let read: ReadPiece = Box::new(move |range| read(range).map_err(failed).boxed());
        let backend = Arc::new(ColdReader { read, objects: OnceCell::new() });
        // The workers count the requests to the backup's store.
        Self::new(backend, "backup", &Metrics::default())
    }
}

fn failed(fault: Fault) -> Error {
    match fault {
        Fault::Corrupt => Error::Damaged(
            "the backup that has the cold data is damaged, see `spline backup verify`".into(),
        ),
        _ => Error::Unavailable(format!("no worker serves the backup's cold data: {fault}")),
    }
}

async fn read_range(read: &ReadPiece, range: Range<u64>) -> Result<Bytes> {
    let mut reads = Vec::new();
    for piece in pieces(byte_range(range)) {
        reads.push(read(byte_range(piece)).inspect_ok(|_| Activity::current().note()).boxed());
    }
    Ok(try_join_all(reads).await?.concat().into())
}

fn byte_range(Range { start, end }: Range<u64>) -> ByteRange {
    ByteRange::new(start, end.saturating_sub(start)).unwrap_or(ByteRange::EMPTY)
}

/// The table of a backup. It is empty if the backup has no cold data.
pub(crate) async fn read_table(read: &ReadPiece) -> Result<Table> {
    let malformed = || Error::Damaged("the backup's table of cold data is malformed".into());
    let header = read_range(read, TABLE_START..TABLE_START + HEADER_BYTES).await?;
    let length = Table::length(&header).ok_or_else(malformed)?;
    Table::decode(&read_range(read, TABLE_START..TABLE_START + length).await?).ok_or_else(malformed)
}

struct ColdReader {
    read: ReadPiece,
    /// Where each lies in the backup.
    objects: OnceCell<BTreeMap<TierObject, Range<u64>>>,
}

impl ColdReader {
    async fn objects(&self) -> Result<&BTreeMap<TierObject, Range<u64>>> {
        let located = |(line, object): (usize, ColdObject)| {
            (object.name, start_of(line)..start_of(line) + object.stored_bytes())
        };
        let load = async {
            let table = read_table(&self.read).await?;
            Ok::<_, Error>(BTreeMap::from_iter(table.objects().map(located)))
        };
        self.objects.get_or_try_init(|| load).await
    }

    async fn find(&self, key: &str) -> Result<Option<Range<u64>>> {
        let Some(name) = TierObject::parse(within_folder(key)) else { return Ok(None) };
        Ok(self.objects().await?.get(&name).cloned())
    }
}

/// What follows `ROOT/CLUSTER/TIER/`.
fn within_folder(key: &str) -> &str {
    key.splitn(4, '/').nth(3).unwrap_or_default()
}

fn refuse() -> Answer<'static, ()> {
    Box::pin(async { Err(Error::ReadOnly("the cold data of a backup can only be read".into())) })
}

impl Backend for ColdReader {
    fn put<'a>(&'a self, _: &'a str, _: Bytes) -> Answer<'a, ()> {
        refuse()
    }

    fn remove<'a>(&'a self, _: &'a str) -> Answer<'a, ()> {
        refuse()
    }

    fn get<'a>(&'a self, key: &'a str) -> Answer<'a, Option<Bytes>> {
        self.get_range(key, 0..u64::MAX)
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> Answer<'a, Option<Bytes>> {
        Box::pin(async move {
            let Some(whole) = self.find(key).await? else { return Ok(None) };
            let at = |offset: u64| whole.start.saturating_add(offset).min(whole.end);
            read_range(&self.read, at(range.start)..at(range.end)).await.map(Some)
        })
    }

    fn length<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        Box::pin(async move { Ok(self.find(key).await?.map(|whole| whole.end - whole.start)) })
    }

    fn items<'a>(&'a self, folder: &'a str) -> Answer<'a, Vec<Item>> {
        Box::pin(async move {
            let mut items = Vec::new();
            for (object, whole) in self.objects().await? {
                if let Some(name) = object.to_string().strip_prefix(within_folder(folder)) {
                    let (length, written) = (whole.end - whole.start, SystemTime::UNIX_EPOCH);
                    items.push(Item { name: name.into(), length, written, class: None });
                }
            }
            Ok(items)
        })
    }

    fn folders<'a>(&'a self, _: &'a str) -> Answer<'a, Vec<String>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}
