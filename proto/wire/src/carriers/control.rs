//! The TCP connection beside another carrier. The two end together.
//!
//! It also tells a path that fails alone from a peer that is slow or gone. If nothing comes back
//! over RDMA, the caller asks here how many messages the server has sent and received. Only a
//! message that is missing while TCP works counts against the carrier.

use super::message::Message;
use super::{CarrierError, STEP_LIMIT, at};
use crate::connection::{Connection, FrameReceiver, FrameSender, say};
use crate::error::WireError;
use crate::frame::Kind;
use spline_carrier::choice::{self, Path};
use spline_carrier::{Carrier, MessageCounts, Monitor};
use std::convert::Infallible;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The caller asks if nothing has arrived for so long after it has sent.
const QUIET_TIME: Duration = Duration::from_millis(50);
/// A message is lost if it takes longer: time for two repeats. Both times together are less than
/// the silence after which a guest's connection ends, which would not tell whose fault that is.
const TRANSIT_MAX: Duration = Duration::from_millis(200);
/// An idle caller asks so often, and its server waits three times as long. Pairs are few, and one
/// of a host that has vanished would stay for ever.
const IDLE_TIME: Duration = Duration::from_mins(1);

const SILENT: &str = "RoCE packets do not arrive although TCP works, check the device, the \
                      MTU, and switches and firewalls for UDP port 4791";

pub(super) struct Control {
    sender: FrameSender,
    receiver: FrameReceiver,
    path: Path,
}

impl Control {
    pub(super) fn new((sender, receiver): Connection, path: Path) -> Self {
        Self { sender, receiver, path }
    }

    pub(super) async fn say(&mut self, message: Message) -> Result<(), WireError> {
        say(&self.sender, Kind::Carrier, message.encode()).await
    }

    pub(super) async fn ask(&mut self, message: Message) -> Result<Message, CarrierError> {
        self.say(message).await?;
        self.hear().await
    }

    /// Cancel safe.
    async fn hear(&mut self) -> Result<Message, CarrierError> {
        let frame = self.receiver.next().await?.filter(|frame| frame.kind == Kind::Carrier);
        match Message::decode(&frame.ok_or(WireError::Truncated)?.meta)? {
            Message::Failed(reason) => Err(CarrierError::Failed(reason)),
            message => Ok(message),
        }
    }

    /// Runs until either connection ends. If the carrier has failed, notes and returns why.
    pub(super) async fn watch_as_caller(mut self, monitor: Monitor) -> Option<String> {
        let path = self.path;
        let own_failure = tokio::select! {
            biased;
            failure = monitor.ended() => failure?,
            () = choice::forbidden(path.carrier) => return None,
            Err(error) = self.supervise(&monitor) => {
                let CarrierError::Failed(reason) = error else { return None };
                choice::note_failure(path, &reason);
                return Some(reason);
            }
        };

        // A pair also fails if the whole host is gone.
        let answer = timeout(STEP_LIMIT, self.ask(Message::Count)).await;
        let reason = at(path.here, own_failure);
        matches!(answer, Ok(Ok(_) | Err(CarrierError::Failed(_)))).then(|| {
            choice::note_failure(path, &reason);
            reason
        })
    }

    /// Runs until either connection ends.
    pub(super) async fn watch_as_server(mut self, monitor: Monitor) {
        let may_vanish = self.path.carrier == Carrier::Rdma;
        loop {
            let (said, is_last) = tokio::select! {
                biased;
                failure = monitor.ended() => match failure {
                    Some(reason) => (Message::Failed(at(self.path.here, reason)), true),
                    None => return,
                },
                heard = self.hear() => match heard {
                    Ok(Message::Count) => (Message::Counted(monitor.counts()), false),
                    _ => return,
                },
                () = sleep(3 * IDLE_TIME), if may_vanish => return,
            };
            if self.say(said).await.is_err() || is_last {
                return;
            }
        }
    }

    async fn supervise(&mut self, monitor: &Monitor) -> Result<Infallible, CarrierError> {
        // Shared memory does not fail alone.
        if self.path.carrier != Carrier::Rdma {
            return self.meanwhile(std::future::pending()).await;
        }

        let (mut last, mut asked) = (MessageCounts::default(), tokio::time::Instant::now());
        loop {
            let _ = self.meanwhile(timeout(IDLE_TIME, monitor.sent_more_than(last.sent))).await?;
            self.meanwhile(sleep(QUIET_TIME)).await?;
            let own = monitor.counts();
            let has_arrived = own.received > std::mem::replace(&mut last, own).received;
            if has_arrived && asked.elapsed() < IDLE_TIME {
                continue;
            }

            asked = tokio::time::Instant::now();
            let theirs = self.count().await?;
            if theirs.received >= own.sent && theirs.sent <= own.received {
                continue;
            }
            self.meanwhile(sleep(TRANSIT_MAX)).await?;
            let their_later = self.count().await?;

            // A path that has delivered anything meanwhile is only slow.
            let lacks = |sent, before, later| before < sent && later == before;
            if lacks(own.sent, theirs.received, their_later.received)
                || lacks(theirs.sent, own.received, monitor.counts().received)
            {
                return Err(CarrierError::Failed(SILENT.to_owned()));
            }
        }
    }

    async fn count(&mut self) -> Result<MessageCounts, CarrierError> {
        match self.ask(Message::Count).await? {
            Message::Counted(counts) => Ok(counts),
            other => Err(other.unexpected().into()),
        }
    }

    /// Waits for `work`, unless the server ends the connection.
    async fn meanwhile<T>(&mut self, work: impl Future<Output = T>) -> Result<T, CarrierError> {
        tokio::select! {
            biased;
            heard = self.hear() => Err(heard?.unexpected().into()),
            done = work => Ok(done),
        }
    }
}
