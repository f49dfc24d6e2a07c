//! Threads that hang, and the errors of file systems that a test can not mount.

use super::{ALL_THREADS_MAX, Access, Backend, Directory, THREADS_MAX, judge, read};
use crate::Error;
use futures_util::FutureExt;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::RwLock;

#[tokio::test]
async fn a_directory_that_hangs_leaves_threads_for_others() {
    let (hanging, sound) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let gate = Arc::new(RwLock::new(()));
    let _closed = gate.write().await;

    // Each is given up at once, as after its time limit, and its store is opened anew.
    for _ in 0..2 * ALL_THREADS_MAX {
        let (directory, gate) = (Directory(hanging.path().into()), gate.clone());
        let request = directory.on_thread(move || {
            drop(gate.blocking_read());
            Ok(())
        });
        assert!(tokio::task::unconstrained(request).now_or_never().is_none());
    }
    assert_eq!(Arc::strong_count(&gate), 1 + THREADS_MAX);
    Directory(sound.path().into()).prepare().await.unwrap();
}

#[test]
fn a_fifo_is_not_opened() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("list");
    assert!(std::process::Command::new("mkfifo").arg(&path).status().unwrap().success());
    assert!(read(&path).unwrap_err().to_string().contains("not a regular file"));
}

#[test]
fn errors_say_what_to_do() {
    let judged = |access, kind: ErrorKind| judge(access, Path::new("/mnt"), &kind.into());
    let read_only = judged(Access::Write, ErrorKind::ReadOnlyFilesystem);
    assert!(matches!(read_only, Error::ReadOnly(text) if text.contains("ReadWritePaths=")));
    assert!(matches!(judged(Access::Write, ErrorKind::PermissionDenied), Error::ReadOnly(_)));
    assert!(matches!(judged(Access::Read, ErrorKind::PermissionDenied), Error::Refused(_)));
    assert!(matches!(judged(Access::Write, ErrorKind::QuotaExceeded), Error::Full(_)));
    assert!(judged(Access::Read, ErrorKind::StaleNetworkFileHandle).is_transient());
}
