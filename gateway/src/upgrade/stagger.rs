//! The order in which sessions are handed over: one after the other, but a slow one delays nobody.
//! If many were stopped at once, the guest of each would wait for the handover of all.
//!
//! Called by the sender. Must not know: what a handover does.

use futures_util::stream::{self, StreamExt, TryStreamExt};
use std::pin::pin;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long a handover runs before the next begins. It takes less, unless it waits for requests.
const HEAD_START: Duration = Duration::from_millis(1);
/// Most handovers at once.
const PARALLEL: usize = 32;

/// Runs all handovers, until one fails.
pub(super) async fn run<E>(handovers: Vec<impl Future<Output = Result<(), E>>>) -> Result<(), E> {
    let turns = &Mutex::new(());
    let in_turn = |handover| async move {
        let mut handover = pin!(handover);
        let turn = turns.lock().await;
        let early = timeout(HEAD_START, &mut handover).await;
        drop(turn);

        match early {
            Ok(ended) => ended,
            Err(_) => handover.await,
        }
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
}
