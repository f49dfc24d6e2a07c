//! One call's search for the leader: which servers it has tried, and what they have said.

use super::{Call, Failure, Leader, Repeat, SERVERS, UNREACHED, is_not_leader, is_passing};
use crate::caller::name_user;
use crate::cluster_id::ClusterId;
use crate::fault::cause_of;
use futures_util::future::BoxFuture;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Status};

/// Pause between two rounds of all servers during an election, which takes ten times as long.
const PAUSE: Duration = Duration::from_millis(25);

pub(super) struct Search<'a> {
    leader: &'a Leader,
    call: Call<'a>,
    begun: Instant,
    round: Round,
    /// How often each server has given no answer.
    misses: BTreeMap<String, u32>,
}

/// One try at each server.
#[derive(Default)]
struct Round {
    /// Each address, and what happened there.
    tried: BTreeMap<String, String>,
    /// The last answer of another cluster.
    other_cluster: Option<Failure>,
    has_followers: bool,
}

impl<'a> Search<'a> {
    pub(super) fn new(leader: &'a Leader, call: Call<'a>) -> Self {
        Self {
            leader,
            call,
            begun: Instant::now(),
            round: Round::default(),
            misses: BTreeMap::new(),
        }
    }

    /// The next server to try, and a connection to it. Waits during an election.
    pub(super) fn next(&mut self) -> BoxFuture<'_, Result<(String, Channel), Failure>> {
        Box::pin(async move {
            loop {
                while let Some(address) = self.leader.next(&self.round.tried) {
                    match self.leader.reach(&address, self.call.repeat).await {
                        Ok(channel) => return Ok((address, channel)),
                        Err(why) => {
                            self.missed(&address);
                            self.round.tried.insert(address, why);
                        }
                    }
                }

                let Round { tried, other_cluster, has_followers } = std::mem::take(&mut self.round);
                if !has_followers || self.begun.elapsed() >= self.leader.election_limit {
                    return Err(other_cluster
                        .filter(|_| !has_followers)
                        .unwrap_or_else(|| unreachable(&tried)));
                }
                // Without a majority there is no leader for long, so the pauses grow.
                tokio::time::sleep(PAUSE.max(self.begun.elapsed() / 10)).await;
            }
        })
    }

    /// Notes a server's success. False if it does not count, because the server is of another
    /// cluster.
    pub(super) fn accept(&mut self, address: &str, metadata: &MetadataMap) -> bool {
        let counts = self.note(address, metadata, true);
        if counts {
            self.leader.book.lock().prefer(address);
        }
        counts
    }

    /// Notes a server's error. Fails if the search ends with it.
    pub(super) fn refused(&mut self, address: String, status: Status) -> Result<(), Failure> {
        if !self.note(&address, status.metadata(), false) {
            return Ok(());
        }
        let is_follower = is_not_leader(&status);
        if !is_follower && (self.call.repeat == Repeat::Never || !is_passing(&status)) {
            return Err(Failure::Refused { address, status });
        }

        self.round.has_followers |= is_follower;
        if ClusterId::named_in(status.metadata()).is_none() {
            self.missed(&address);
        }
        self.round.tried.insert(address, cause_of(&status));
        Ok(())
    }

    fn missed(&mut self, address: &str) {
        self.leader.missed(address);
        *self.misses.entry(address.to_owned()).or_default() += 1;
    }

    /// Learns the servers that an answer lists. False if it is from another cluster.
    fn note(&mut self, address: &str, metadata: &MetadataMap, is_success: bool) -> bool {
        if let Some(Err(other)) =
            self.call.cluster.map(|own| own.check(ClusterId::named_in(metadata).as_ref()))
        {
            self.round.tried.insert(address.to_owned(), other.to_string());
            self.round.other_cluster =
                Some(Failure::OtherCluster { address: address.to_owned(), other });
            return false;
        }
        if let Some(listed) = metadata.get(SERVERS).and_then(|value| value.to_str().ok()) {
            self.leader.book.lock().learn(listed, is_success);
        }
        true
    }

    /// The request, without its message.
    pub(super) fn request(&self) -> Request<()> {
        let mut request = Request::new(());
        request.set_timeout(self.leader.limit);
        if let Some(cluster) = self.call.cluster {
            cluster.attach(request.metadata_mut());
        }
        if let Some(user) = &self.leader.user {
            name_user(request.metadata_mut(), user);
        }
        if let Some(token) = &self.leader.token {
            crate::token::attach(request.metadata_mut(), token);
        }

        // One miss may be a lost packet.
        let unreached = Vec::from_iter(
            self.misses.iter().filter(|(_, count)| **count > 1).map(|(at, _)| at.as_str()),
        );
        if !unreached.is_empty()
            && let Ok(value) = unreached.join(",").parse()
        {
            request.metadata_mut().insert(UNREACHED, value);
        }
        request
    }
}

fn unreachable(tried: &BTreeMap<String, String>) -> Failure {
    // Servers often give the same long answer, which is told once.
    let mut reasons: Vec<(String, &str)> = Vec::new();
    for (address, why) in tried {
        match reasons.iter().position(|(_, other)| *other == why.as_str()) {
            Some(at) => reasons[at].0.extend([", ", address.as_str()]),
            None => reasons.push((address.clone(), why.as_str())),
        }
    }
    let each: Vec<String> =
        reasons.iter().map(|(addresses, why)| format!("{addresses}: {why}")).collect();
    Failure::Unreachable {
        tried: if each.is_empty() {
            "no address is configured, set mds".into()
        } else {
            each.join("; ")
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_told_once() {
        let tried = [("a", "no leader"), ("b", "refused"), ("c", "no leader")];
        let tried = BTreeMap::from(tried.map(|(at, why)| (at.to_owned(), why.to_owned())));
        assert_eq!(unreachable(&tried).to_string(), "a, c: no leader; b: refused");
    }
}
