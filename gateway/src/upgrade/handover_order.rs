//! The order in which sessions are handed over: one after the other, but a slow one delays nobody.
//! If many were stopped at once, the guest of each would wait for the handover of all.
//!
//! Called by the sender. Must not know: what a handover does.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// How long a handover runs before the next begins. It takes less, unless it waits for requests.
const HEAD_START: Duration = Duration::from_millis(1);
/// After this, the rest begin without turns. A session allocates no segments until it is handed
/// over.
const TURNS_FOR: Duration = Duration::from_millis(200);
/// Most handovers at once.
const PARALLEL: usize = 32;

/// Runs all handovers, until one fails.
pub(super) async fn run<E>(handovers: Vec<impl Future<Output = Result<(), E>>>) -> Result<(), E> {
    let (turns, until) = (&Mutex::new(()), Instant::now() + TURNS_FOR);
    let in_turn = |handover| async move {
        let mut handover = pin!(handover);
        if Instant::now() < until {
            let _turn = turns.lock().await;
            if let Ok(ended) = timeout(HEAD_START, &mut handover).await {
                return ended;
            }
        }
        handover.await
    };
    stream::iter(handovers).map(Ok).try_for_each_concurrent(PARALLEL, in_turn).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::RefCell;

    #[tokio::test(start_paused = true)]
    async fn only_a_slow_handover_is_overtaken() {
        let events = &RefCell::new(Vec::new());
        let handover = |name: &'static str| async move {
            events.borrow_mut().push(format!("+{name}"));
            match name {
                "slow" => tokio::time::sleep(HEAD_START * 10).await,
                _ => tokio::task::yield_now().await,
            }
            events.borrow_mut().push(format!("-{name}"));
            Ok::<_, ()>(())
        };

        assert_eq!(run(["a", "slow", "b", "c"].map(handover).into()).await, Ok(()));
        assert_eq!(events.borrow().join(" "), "+a -a +slow +b -b +c -c -slow");
    }

    #[tokio::test(start_paused = true)]
    async fn many_sessions_do_not_all_wait_for_turns() {
        const SESSIONS: usize = 4096;
        let handover = |_| async {
            tokio::time::sleep(HEAD_START).await;
            Ok::<_, ()>(())
        };

        let begun = Instant::now();
        assert_eq!(run((0..SESSIONS).map(handover).collect()).await, Ok(()));
        assert!(begun.elapsed() < 2 * TURNS_FOR, "{:?} of paused time", begun.elapsed());
    }
}
