//! openraft's suite for runtimes, and the watch channel once more with the locks of loom.

#[expect(clippy::duplicate_mod, reason = "it is compiled with other locks")]
#[path = "watch.rs"]
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use loom::sync;
use openraft::async_runtime::watch::{Watch, WatchReceiver, WatchSender};

#[test]
fn the_runtime_passes_the_suite_of_openraft() {
    openraft::testing::runtime::Suite::<super::Runtime>::test_all();
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn no_interleaving_loses_a_value_or_the_end() {
    for sends in [true, false] {
        loom::model(move || {
            let (sender, mut receiver) = watch::Watch::channel(0);
            let other = loom::thread::spawn(move || sends.then(|| (sender.send(1), sender)));

            let woken = Arc::<Woken>::default();
            let waker = Waker::from(Arc::clone(&woken));
            let seen = *receiver.borrow_and_update();
            let mut changed = std::pin::pin!(receiver.changed());
            let is_ready = changed.as_mut().poll(&mut Context::from_waker(&waker)).is_ready();

            let _sender = other.join().expect("does not panic");
            let is_told = is_ready || woken.0.load(Ordering::SeqCst);
            assert_eq!(is_told, seen == 0);
        });
    }
}
