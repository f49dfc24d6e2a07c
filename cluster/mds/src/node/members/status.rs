//! The metadata servers as `spline mds status` shows them. A server that does not lead tells what
//! it knows.

use super::Members;
use crate::storage::voters::Voters;
use spline_metadata::record::members::MemberId;
use std::net::SocketAddr;
use std::time::Duration;

/// Why a server that does not lead knows no leader either.
const NO_LEADER: &str = "no metadata server leads: start a majority of them, or repair the network between them; if a \
     majority is lost for good, run spline-mds restore, as the manual's page \"When disks or \
     hosts are lost\" says";

/// The group.
#[derive(Clone, Debug)]
pub(crate) struct Overview {
    /// Raft's term.
    pub term: u64,
    /// The servers, by id.
    pub servers: Vec<Server>,
    /// What an operator should know.
    pub warning: Option<String>,
}

/// One server.
#[derive(Clone, Debug)]
pub(crate) struct Server {
    /// Its id.
    pub id: MemberId,
    /// `leader`, `follower` or `learner`.
    pub role: &'static str,
    /// Where it is reached.
    pub address: SocketAddr,
    /// Entries of the leader's log that it lacks.
    pub behind: Option<u64>,
    /// Time since it answered.
    pub heard: Option<Duration>,
    /// The version of its build; empty if it is unknown.
    pub version: String,
}

impl Members {
    /// What to tell a caller while this server does not lead.
    pub(crate) fn why_not_leading(&self) -> &'static str {
        let status = self.group.status();
        if status.leader.is_some_and(|leader| leader != self.group.node())
            && self.group.is_in_touch()
        {
            "this metadata server does not lead, ask another one"
        } else {
            NO_LEADER
        }
    }

    /// The group, as this server sees it.
    pub(crate) fn overview(&self, leads: bool) -> Overview {
        let voters = Voters::of(&self.group);

        let server = |(id, address): (MemberId, SocketAddr)| {
            let voter = voters.all.get(&id);
            let role = match voter {
                _ if leads && id == voters.me => "leader",
                Some(voter) if voter.votes => "follower",
                _ => "learner",
            };
            let peer_info = self
                .peer_infos
                .lock()
                .get(&id)
                .map(|(peer_info, came)| (peer_info.version.clone(), came.elapsed()));
            let (version, greeted) = peer_info
                .or_else(|| {
                    (id == voters.me).then(|| (spline_process::VERSION.to_owned(), Duration::ZERO))
                })
                .unzip();
            let known = voter.filter(|_| leads);
            Server {
                id,
                role,
                address,
                behind: known.and_then(|voter| voter.behind),
                heard: known.map_or(greeted, |voter| voter.heard),
                version: version.unwrap_or_default(),
            }
        };

        let others = self.book().into_iter().map(|(id, address)| (id, address.socket));
        let mut servers: Vec<Server> =
            others.chain([(voters.me, self.address)]).map(server).collect();
        servers.sort_by_key(|server| server.id);

        let warning =
            if leads { voters.warning() } else { Some(self.why_not_leading().to_owned()) };
        Overview { term: self.group.status().term, servers, warning }
    }
}
