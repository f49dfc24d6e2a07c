//! `spline volume save`
//!
//! Reads only the blocks that may have changed, and passes on only those that have. Must not
//! know what kind of file takes them.

use super::piece::length;
use super::rbd_diff::Header;
use super::sink::{Kind, Sink};
use super::snapshot_image::Image;
use super::{Cluster, Format, STANDARD, Save, container_advice, snapshot_of};
use crate::ui::output::{Output, WrongUsage};
use crate::ui::progress::{Interrupt, Progress, Unit};
use crate::volume_names::{sibling, volume_of};
use anyhow::{Context, bail, ensure};
use futures_util::TryStreamExt;
use serde::Serialize;
use spline_client::SnapshotReader;
use spline_types::ByteSize;
use spline_types::limits::CHUNK_BLOCK_BYTES;
use std::io::Write;
use std::path::Path;

/// Bytes that are written at once. Two such batches are in memory, and for a diff a third.
const BATCH_BYTES: u64 = 32 << 20;
/// A smaller read counts as one of this size, so that the progress of scattered blocks shows.
const READ_BYTES_MIN: u64 = 32 << 10;

/// What the command prints.
#[derive(Serialize)]
struct SaveReport {
    source: String,
    path: String,
    format: Format,
    size_bytes: u64,
    /// Without zeros, and without what has not changed.
    data_bytes: u64,
}

pub(super) async fn run(cluster: &Cluster, args: Save, output: Output) -> anyhow::Result<()> {
    let Save { source, file, .. } = &args;
    let from = args.from.as_deref().map(|from| sibling(source, from)).transpose()?;
    let format = match (args.format, &from) {
        (Some(Format::Raw), Some(_)) => {
            bail!(WrongUsage("a raw image is always whole, leave out --from or --format".into()))
        }
        (_, Some(_)) => Format::RbdDiff,
        (format, None) => format.unwrap_or(Format::Raw),
    };

    // Before signals are caught: opening a named pipe waits for its reader.
    let (sink, partial) = Sink::open(file, format, args.overwrite)?;
    ensure_name_fits(&args, sink.kind, output)?;
    let mut interrupt = Interrupt::catch()?;
    let kind = sink.kind;

    let older = match &from {
        Some(from) => Some(cluster.open(&snapshot_of(&volume_of(source), from)?).await?),
        None => None,
    };
    let newer = cluster.open(source).await?;
    if let Some(store) = newer.tier_store() {
        bail!(
            "a file system can not be saved with data in a store; mount it and copy the files. \
             After spline fs tier {} --off it can be saved, but its older snapshots can not: \
             name={source} store={store}",
            volume_of(source)
        );
    }
    ensure!(
        older
            .as_ref()
            .is_none_or(|older| older.volume() == newer.volume() && older.era() < newer.era()),
        WrongUsage(format!(
            "--from must be older than {source}, see `spline snapshot ls {}`",
            volume_of(source)
        ))
    );
    if let Some((older, from)) = older.as_ref().zip(from.as_ref()) {
        ensure!(
            older.era() >= newer.oldest_base(),
            "a diff from before a salvage would miss the lost ranges; keep the earlier files, and \
             save {source} without --from: from={from}"
        );
    }

    let header =
        Header { from, to: source.snapshot().map(|(_, name)| name), size: newer.geometry().size };
    let progress = Progress::new(format!("saving {source}"), Unit::Bytes, args.progress, output);
    let copied = interrupt.or(copy(&newer, older.as_ref(), header, sink, file, progress)).await;
    for reader in older.iter().chain([&newer]) {
        reader.close().await;
    }
    let data_bytes = copied.context(match kind {
        Kind::File => "interrupted, no file was written",
        Kind::Device | Kind::Stream => "interrupted, the image is incomplete",
    })??;
    partial.map_or(Ok(()), |partial| partial.publish())?;

    let path = file.display().to_string();
    let size_bytes = newer.geometry().size;
    let line = format!(
        "saved {source} to {path}: {} with {} of data",
        ByteSize(size_bytes),
        ByteSize(data_bytes)
    );
    let saved = SaveReport { source: source.to_string(), path, format, size_bytes, data_bytes };
    match kind {
        // The stream may be standard output, also under another name.
        Kind::Stream => Ok(writeln!(
            std::io::stderr(),
            "{}",
            if output.json { serde_json::to_string(&saved)? } else { line }
        )?),
        Kind::File | Kind::Device => output.print(&saved, |_| line),
    }
}

/// Refuses a file whose name promises another format, unless `--format` is given. Then it only
/// warns.
fn ensure_name_fits(args: &Save, kind: Kind, output: Output) -> Result<(), WrongUsage> {
    let path = match kind {
        Kind::File => args.file.clone(),
        // The shell may have opened a file.
        Kind::Stream if args.file == Path::new(STANDARD) => {
            std::fs::read_link("/proc/self/fd/1").unwrap_or_default()
        }
        Kind::Stream | Kind::Device => return Ok(()),
    };
    let (format, flags) = match (&args.from, args.format) {
        (Some(from), _) => {
            ("rbd-diff", format!(" --from={}", crate::ui::shell_quoting::quoted(from)))
        }
        (None, Some(Format::RbdDiff)) => ("rbd-diff", " --format rbd-diff".to_owned()),
        (None, _) => ("raw", String::new()),
    };
    let Some((what, command)) = container_advice::for_save(&path, &args.source, &flags) else {
        return Ok(());
    };

    let why = format!("the name is that of {what}, but the format is {format}");
    // A shell would empty a file that exists before the volume has been read.
    let remedy = (command.filter(|_| !path.exists()))
        .map_or_else(|| "choose another name".into(), |command| format!("run instead: {command}"));
    if args.format.is_none() && kind == Kind::File {
        return Err(WrongUsage(format!(
            "{why} (--format {format} writes it all the same); {remedy}"
        )));
    }
    output.warn(&format!("{why}: path={}", path.display()));
    Ok(())
}

/// Returns the bytes of data.
async fn copy(
    newer: &SnapshotReader,
    older: Option<&SnapshotReader>,
    header: Header,
    mut sink: Sink,
    path: &Path,
    mut progress: Progress,
) -> anyhow::Result<u64> {
    let older = match older {
        Some(older) => Some(Image::of(older).await?),
        None => None,
    };
    let newer = Image::of(newer).await?;
    let changed = newer.changed_since(older.as_ref()).await?;

    let total = changed.within(0..header.size).map(|part| length(&part)).sum();
    let mut parts = changed.within(0..header.size);
    let mut done = 0;
    let mut data_bytes = 0;
    let first = header.clone();
    let mut batch = Vec::new();
    sink = writing(path, move || sink.begin(&first).map(|()| sink)).await?;

    // One batch is written while the next is read to its end. A read that waited for a slow pipe
    // would run into its time limit.
    loop {
        progress.show(done, Some(total));
        let mut bytes = 0;
        let next = std::iter::from_fn(|| {
            let part = if bytes < BATCH_BYTES { parts.next() } else { None };
            part.inspect(|part| bytes += length(part).max(READ_BYTES_MIN))
        });
        let read = newer.read_beside(older.as_ref(), next).try_collect::<Vec<_>>();
        let written = writing(path, move || {
            Ok(batch.iter().try_for_each(|piece| sink.write(piece)).map(|()| sink)?)
        });
        let pairs;
        (sink, pairs) = tokio::try_join!(written, read)?;
        if pairs.is_empty() {
            return writing(path, move || Ok(sink.end(&header)?)).await.map(|()| data_bytes);
        }
        batch = pairs
            .iter()
            .flat_map(|(now, before)| now.runs(CHUNK_BLOCK_BYTES, Some(before)))
            .collect();
        done += pairs.iter().map(|(now, _)| length(&now.range)).sum::<u64>();
        data_bytes +=
            batch.iter().flat_map(|piece| &piece.data).map(|data| data.len() as u64).sum::<u64>();
    }
}

/// Writes on another thread, so that leases are renewed and Ctrl-C works while a pipe is full.
async fn writing<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    tokio::task::spawn_blocking(work)
        .await?
        .with_context(|| format!("can not write: path={}", path.display()))
}
