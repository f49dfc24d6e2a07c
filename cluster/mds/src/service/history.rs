//! Keeps the [`History`] up to date and in its file, and answers the call for it.

use super::Service;
use super::activity::ActivityReports;
use super::routes::Routes;
use crate::history::{History, MINUTE_MS, MINUTES_MAX, mean};
use crate::node::members::Members;
use crate::ops::hosts::MemberGroup;
use crate::ops::leadership::Leadership;
use spline_atomic_file::{Mode, Options, replace};
use spline_rpc::mds as pb;
use spline_rpc::metadata_leader::{Call, Leader, Repeat};
use spline_types::lock::Mutex;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Request, Response, Status};

/// In the data directory.
const FILE: &str = "history";
/// Time between two looks at the load. A gateway's report covers three seconds.
const LOOK_EVERY: Duration = Duration::from_secs(3);
/// A follower copies the new samples so often. That much is lost with a leader.
const COPY_EVERY: Duration = Duration::from_secs(30);
const COPY_LIMIT: Duration = Duration::from_secs(5);
/// A server that is alone loses so much when it is restarted.
const SAVE_EVERY: Duration = Duration::from_mins(5);

pub(super) fn routes(routes: Routes) -> Routes {
    routes.on_every_server(pb::activity::History, history)
}

async fn history(
    service: &Service,
    request: Request<pb::HistoryRequest>,
) -> Result<Response<pb::HistoryReply>, Status> {
    let asked = request.get_ref();
    if asked.from_leader {
        service.leadership().await?;
    }
    let now_unix_ms = service.leaderships.clock.read().steady_ms;
    let samples = service.history.lock().recent(asked.minutes, asked.step_minutes, now_unix_ms);
    Ok(Response::new(pb::HistoryReply { samples, now_unix_ms }))
}

/// The task that takes or copies the samples.
pub(crate) struct Recorder {
    history: Arc<Mutex<History>>,
    activity: Arc<Mutex<ActivityReports>>,
    members: Arc<Members>,
    /// The looks of the present minute.
    looks: Vec<pb::HistorySample>,
    copied_at: Option<Instant>,
}

impl Service {
    pub(crate) fn history_recorder(&self) -> Recorder {
        Recorder {
            history: Arc::clone(&self.history),
            activity: Arc::clone(&self.activity),
            members: Arc::clone(&self.members),
            looks: Vec::new(),
            copied_at: None,
        }
    }
}

impl Recorder {
    pub(crate) async fn run(mut self) {
        self.load().await;
        let mut saved_at = Instant::now();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            match self.members.leaderships.current().await {
                Ok(leadership) => self.take_sample(&leadership).await,
                Err(_) if self.copied_at.is_some_and(|at| at.elapsed() < COPY_EVERY) => {}
                Err(_) => self.copy().await,
            }

            if saved_at.elapsed() >= SAVE_EVERY {
                saved_at = Instant::now();
                self.save().await;
            }
        }
    }

    async fn take_sample(&mut self, leadership: &Leadership) {
        let now_ms = self.now_ms();
        if self.looks.last().is_some_and(|it| it.unix_ms / MINUTE_MS != now_ms / MINUTE_MS) {
            self.looks.clear();
        }

        // Space changes slowly, and takes a look at every copyset.
        let pools = match self.looks.iter().any(|it| it.usable_bytes > 0) {
            true => Vec::new(),
            false => leadership.cluster.pools().await.unwrap_or_default(),
        };
        let is_known = pools.iter().all(|pool| pool.is_complete);
        let load = self.activity.lock().sums();
        self.looks.push(pb::HistorySample {
            unix_ms: now_ms,
            iops: load.iops.round() as u64,
            read_bytes_per_second: load.read_bytes_per_second,
            write_bytes_per_second: load.write_bytes_per_second,
            latency_us: load.latency_us.unwrap_or(0),
            used_bytes: pools.iter().map(|pool| pool.used).sum(),
            usable_bytes: if is_known { pools.iter().map(|pool| pool.usable).sum() } else { 0 },
        });
        self.history.lock().add(mean(&self.looks), now_ms);
    }

    async fn copy(&mut self) {
        self.looks.clear();
        // With the minute that was unfinished at the last copy.
        let since = |at: Instant| (at.elapsed().as_secs() / 60 + 2).min(MINUTES_MAX.into()) as u32;
        let minutes = self.copied_at.map_or(MINUTES_MAX, since);
        let request = pb::HistoryRequest { minutes, step_minutes: 1, from_leader: true };

        let cluster = self.members.leaderships.meta_log.peek(|it| it.cluster().parse().ok());
        let call = Call { cluster: cluster.as_ref(), repeat: Repeat::Harmless };
        let leader = Leader::new(self.members.addresses(), COPY_LIMIT);
        match leader.ask(call, pb::activity::History, request).await {
            Ok(answer) => {
                let (now_ms, mut history) = (self.now_ms(), self.history.lock());
                answer.message.samples.into_iter().for_each(|it| history.add(it, now_ms));
                self.copied_at = Some(Instant::now());
            }
            Err(error) => tracing::debug!(%error, "could not copy the leader's history"),
        }
    }

    async fn load(&self) {
        let bytes = match tokio::fs::read(self.path()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            bytes => bytes.map_err(|error| error.to_string()),
        };
        match bytes.and_then(|bytes| History::decode(&bytes, self.now_ms())) {
            Ok(history) => *self.history.lock() = history,
            Err(error) => tracing::warn!(error, "can not read the history of load, it begins anew"),
        }
    }

    async fn save(&self) {
        let (path, bytes) = (self.path(), self.history.lock().encode());
        let options = Options { mode: Mode::PRIVATE, owner: None, temporary: None };
        let saved = tokio::task::spawn_blocking(move || replace(&path, &bytes, options)).await;
        if let Ok(Err(error)) = saved {
            tracing::warn!(%error, "could not save the history of load");
        }
    }

    fn path(&self) -> PathBuf {
        self.members.leaderships.config.data_dir.join(FILE)
    }

    fn now_ms(&self) -> u64 {
        self.members.leaderships.clock.read().steady_ms
    }
}
