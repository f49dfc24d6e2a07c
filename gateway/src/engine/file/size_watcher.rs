//! Checks once a second whether files have grown. One task checks all files, so that an idle
//! gateway wakes only once a second.
//!
//! Used by `Engines`. Must not know: how a file is read and written. `bounded`: only one check runs
//! at a time. A file system that does not answer delays the news about other files, but nothing
//! else.

use super::{File, FileEngine};
use futures_util::FutureExt;
use spline_types::lock::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Time between checks. People resize files, and can wait a second.
const PERIOD: Duration = Duration::from_secs(1);

/// The files that are watched.
#[derive(Default)]
pub(crate) struct SizeWatcher(Arc<Mutex<Watched>>);

#[derive(Default)]
struct Watched {
    files: Vec<Weak<File>>,
    /// The task that checks the files is running.
    running: bool,
}

impl SizeWatcher {
    /// Watches a file as long as its engine exists. Must be called in a runtime.
    pub(crate) fn watch(&self, engine: &FileEngine) {
        let mut watched = self.0.lock();
        watched.files.push(Arc::downgrade(&engine.file));
        if !std::mem::replace(&mut watched.running, true) {
            tokio::spawn(look_again_and_again(Arc::clone(&self.0)).boxed());
        }
    }
}

/// Ends when no file is left.
async fn look_again_and_again(watched: Arc<Mutex<Watched>>) {
    loop {
        tokio::time::sleep(PERIOD).await;
        let files = {
            let mut watched = watched.lock();
            watched.files.retain(|file| file.strong_count() > 0);
            if watched.files.is_empty() {
                watched.running = false;
                return;
            }
            watched.files.clone()
        };
        let look =
            move || files.iter().filter_map(Weak::upgrade).for_each(|file| file.look_at_size());
        // If a check fails, the next one makes up for it.
        let _ = tokio::task::spawn_blocking(look).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::FileIo;
    use crate::engine::buffer::BufferPool;
    use crate::engine::file::Files;
    use crate::engine::{Engine, OpenOptions};
    use crate::metrics::volumes::tests::Log;

    const SIZE: u64 = 1 << 20;

    fn open(dir: &std::path::Path, name: &str) -> (std::fs::File, FileEngine) {
        let path = dir.join(name);
        let file = std::fs::File::create(&path).expect("creates");
        file.set_len(SIZE).expect("sizes");
        let all = Files::new(vec![dir.to_owned()], FileIo::Buffered, BufferPool::new());
        (file, all.open(&path, &OpenOptions::default()).expect("opens"))
    }

    #[test]
    fn a_file_that_is_replaced_is_told_of() {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let _inside = runtime.enter();
        let dir = tempfile::tempdir().expect("temporary directory");
        let (_, engine) = open(dir.path(), "disk");
        let log = Log::default();
        let told = || {
            tracing::subscriber::with_default(log.clone(), || engine.file.look_at_size());
            std::mem::take(&mut *log.0.lock())
        };
        assert_eq!(told(), Vec::<String>::new());
        let new = dir.path().join("new");
        std::fs::write(&new, [0; 512]).expect("writes");
        std::fs::rename(new, dir.path().join("disk")).expect("replaces");
        let lines = told();
        assert!(lines.len() == 1 && lines[0].contains("deleted or replaced"), "{lines:?}");
        // What the message names is the file that guests write.
        let content = lines[0].split("content=\"").nth(1).and_then(|rest| rest.split('"').next());
        let content = std::fs::metadata(content.expect("is named")).expect("is there");
        assert_eq!(content.len(), SIZE);

        // Nobody writes a file that has moved.
        let moved = "1 to=b id=8 since=3 epoch=5 next=1 block_size=512 volatile_cache=true \
                     rotational=false discard_bytes=0";
        engine.file.move_record.send_replace(moved.parse().expect("a record"));
        assert_eq!(told(), Vec::<String>::new());
    }

    #[tokio::test]
    async fn all_files_are_watched_until_they_are_gone_and_again_later() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let sizes = SizeWatcher::default();
        for round in 0..2 {
            let engines = ["a", "b", "c"].map(|name| open(dir.path(), &format!("{name}{round}")));
            for (file, engine) in &engines {
                sizes.watch(engine);
                file.set_len(2 * SIZE).expect("grows");
            }
            for (_, engine) in &engines {
                let mut status = engine.status();
                let grown = status.wait_for(|status| status.size == 2 * SIZE);
                tokio::time::timeout(Duration::from_secs(30), grown)
                    .await
                    .expect("in time")
                    .expect("is there");
            }
            assert_eq!(sizes.0.lock().files.len(), 3);
            drop(engines);
            while sizes.0.lock().running {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            assert!(sizes.0.lock().files.is_empty());
        }
    }
}
