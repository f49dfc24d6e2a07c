//! Several metadata servers: they stop, die, freeze, are cut off, join and leave, while clients
//! verify their data and allocate segments.
//!
//! Each cluster begins with one server and grows under load. Gateway and chunkservers are
//! configured with the first one only. In no test may a client get an error, or a session end.

use anyhow::{Context, ensure};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use spline_fault::clients::Clients;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_harness::{Cluster, Shape, rounds, seed, wait_until};
use spline_rpc::mds as pb;
use spline_rpc::mds::sessions_client::SessionsClient;
use spline_rpc::mds::volumes_client::VolumesClient;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::runtime::Runtime;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

/// Lease of a session, as in the config and as a time.
const LEASE: (&str, Duration) = ("1s", Duration::from_secs(1));
/// A follower that hears nothing for this long has stood for election several times.
const ELECTIONS: Duration = Duration::from_millis(1500);
/// A volume that nobody opens. Its size tells how old an answer is.
const MARKER: &str = "marker";

/// Who is killed at each step of a change of the members.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Leader,
    /// The server that comes or goes.
    Subject,
}

impl Victim {
    fn of(iteration: usize) -> Self {
        [Self::Leader, Self::Subject][iteration % 2]
    }
}

struct Fixture {
    clients: Clients,
    cluster: Cluster,
    runtime: Runtime,
    random: StdRng,
}

/// Runs `test` with so many servers. Afterwards the group must be complete, and sessions and data
/// unharmed.
fn with_servers(
    count: usize,
    test: impl FnOnce(&mut Fixture) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let seed = seed()?;
    let cluster = Cluster::start_as(&Shape {
        partitioned: true,
        lease: LEASE.0,
        copysets: Some(3),
        ..Shape::default()
    })?;
    cluster.create_volume(MARKER, "1G")?;
    let clients = Clients::start(&cluster, seed)?;
    let epochs = clients.epochs(&cluster)?;
    let mut fixture =
        Fixture { clients, cluster, runtime: Runtime::new()?, random: StdRng::seed_from_u64(seed) };
    let run = || {
        fixture.cluster.grow_metadata(count)?;
        fixture.clients.go_on()?;
        test(&mut fixture)?;
        fixture.cluster.wait_for_metadata_group()?;
        fixture.clients.go_on()?;
        let now = fixture.clients.epochs(&fixture.cluster)?;
        ensure!(now == epochs, "sessions were opened anew: before={epochs:?} now={now:?}");
        Ok(())
    };
    let outcome = run().and_then(|()| fixture.clients.finish(&mut fixture.cluster));
    outcome.with_context(|| format!("{}seed={seed}", fixture.cluster.logs()))
}

async fn marker_bytes(channel: Channel) -> Result<u64, tonic::Status> {
    let volume =
        VolumesClient::new(channel).get(pb::GetVolumeRequest { name: MARKER.into() }).await?;
    Ok(volume.into_inner().size_bytes)
}

impl Fixture {
    /// A connection to exactly this server. `spline` would go on to the leader.
    fn connect(&self, at: usize) -> anyhow::Result<Channel> {
        let endpoint =
            Endpoint::from_shared(format!("http://{}", self.cluster.metadata_address(at)))?;
        Ok(self.runtime.block_on(endpoint.timeout(RECOVERY_LIMIT).connect())?)
    }

    /// Whether this server answers as a leader.
    fn serves(&self, at: usize) -> anyhow::Result<bool> {
        match self.runtime.block_on(marker_bytes(self.connect(at)?)) {
            Ok(_) => Ok(true),
            Err(status) if status.code() == Code::Unavailable => Ok(false),
            Err(status) => Err(status.into()),
        }
    }

    fn others(&self, than: usize) -> Vec<usize> {
        self.cluster.metadata_servers().into_iter().filter(|at| *at != than).collect()
    }

    fn follower(&self) -> anyhow::Result<usize> {
        self.others(self.cluster.metadata_leader()?).first().copied().context("no follower")
    }

    fn wait_for_successor(&self, of: usize) -> anyhow::Result<usize> {
        wait_until("another server to lead", RECOVERY_LIMIT, || {
            Ok(self.others(of).into_iter().find(|at| self.serves(*at).unwrap_or(false)))
        })
    }

    /// Clients allocate, the chunkservers have found the leader, and a new volume can be opened.
    fn all_works(&mut self) -> anyhow::Result<()> {
        self.clients.go_on()?;
        self.cluster.wait_for_heartbeats()?;
        let name = format!("new-{}", self.random.random::<u32>());
        self.cluster.create_volume(&name, "1G")?;
        self.cluster.export(&name, false).map(drop)
    }

    /// Keeps the client at work that needs no metadata server, while a fault lasts.
    fn work_for(&self, time: Duration) -> anyhow::Result<()> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.clients.io_goes_on()?;
        }
        Ok(())
    }

    /// Checks that `fault` of a follower changes neither leader nor term.
    fn leader_stays(
        &mut self,
        fault: impl FnOnce(&mut Self, usize) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (before, follower) = (self.cluster.metadata_group()?, self.follower()?);
        fault(self, follower)?;
        let after = self.cluster.wait_for_metadata_group()?;
        ensure!(
            (after.leader, after.term) == (before.leader, before.term),
            "before={before:?} after={after:?}"
        );
        Ok(())
    }

    fn victim(&self, victim: Victim, subject: usize) -> anyhow::Result<usize> {
        match victim {
            Victim::Leader => self.cluster.metadata_leader(),
            Victim::Subject => Ok(subject),
        }
    }

    fn kill_and_start(&mut self, victim: Victim, subject: usize) -> anyhow::Result<()> {
        let at = self.victim(victim, subject)?;
        self.cluster.metadata_server(at).assert_running()?;
        self.cluster.metadata_server(at).restart()
    }

    /// Starts a server. Kills when it has begun to write its directory, and when it is listed,
    /// which is also when votes are given.
    fn add(&mut self, victim: Victim) -> anyhow::Result<usize> {
        let new = self.cluster.add_metadata_server()?;
        wait_until("the new server to begin", RECOVERY_LIMIT, || {
            Ok(std::fs::read_dir(self.cluster.metadata_dir(new))?.next().map(drop))
        })?;
        self.kill_and_start(victim, new)?;
        self.cluster.metadata_id(new)?;
        self.kill_and_start(victim, new)?;
        Ok(new)
    }

    /// Removes a running server. Kills while the command is under way, and when it is done. The
    /// server must end, and not come back.
    fn remove(&mut self, at: usize, victim: Victim) -> anyhow::Result<()> {
        let (killed, begun) = (self.victim(victim, at)?, Instant::now());
        let id = self.cluster.metadata_id(at)?;
        let one_command = begun.elapsed();
        let mut command = self.cluster.command(&["mds", "rm", &id.to_string()])?;
        let mut command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        // The steps of a removal can not be seen from outside, so chance picks one.
        std::thread::sleep(one_command.mul_f64(self.random.random_range(0.5..2.0)));
        self.cluster.metadata_server(killed).restart()?;
        command.wait()?;
        self.cluster.remove_metadata_member(id)?;
        let killed = self.victim(victim, at)?;
        self.cluster.metadata_server(killed).restart()?;
        self.cluster
            .metadata_server(at)
            .wait_for_end(RECOVERY_LIMIT)
            .context("the removed server")?;
        self.ensure_rejected(at)
    }

    /// Starts a server that was removed. It must end, and say why.
    fn ensure_rejected(&mut self, at: usize) -> anyhow::Result<()> {
        let server = self.cluster.metadata_server(at);
        let before = server.log()?.len();
        server.start()?;
        server.wait_for_end(RECOVERY_LIMIT).context("the removed server, started again")?;
        ensure!(server.log()?[before..].contains("was removed"), "{}", server.log_tail());
        self.cluster.retire_metadata_server(at)?;
        self.cluster.wait_for_metadata_group()?;
        self.clients.go_on()
    }

    /// Kills the leader and further servers, `count` in all. The rest must serve.
    fn survives_loss_of(&mut self, count: usize) -> anyhow::Result<()> {
        let leader = self.cluster.metadata_leader()?;
        let lost: Vec<usize> =
            [leader].into_iter().chain(self.others(leader)).take(count).collect();
        lost.iter().try_for_each(|at| self.cluster.metadata_server(*at).kill9())?;
        self.all_works()?;
        lost.iter().try_for_each(|at| self.cluster.metadata_server(*at).start())?;
        self.cluster.wait_for_metadata_group().map(drop)
    }
}

/// The leader hands over before it ends.
#[test]
fn leader_stops() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        let (before, leader) =
            (fixture.cluster.metadata_group()?, fixture.cluster.metadata_leader()?);
        let status = fixture.cluster.metadata_server(leader).terminate(RECOVERY_LIMIT)?;
        ensure!(status.success(), "{status}");
        fixture.all_works()?;
        let after = fixture.cluster.metadata_group()?;
        ensure!(
            after.leader != before.leader && after.term > before.term,
            "before={before:?} after={after:?}"
        );
        let said = fixture.cluster.metadata_server(leader).log_tail();
        ensure!(said.contains("handed over"), "the others had to notice by themselves:\n{said}");
        fixture.cluster.metadata_server(leader).start()
    })
}

#[test]
fn follower_lost() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        fixture.leader_stays(|fixture, follower| {
            fixture.cluster.metadata_server(follower).kill9()?;
            fixture.all_works()?;
            wait_until("a warning that no further server may fail", RECOVERY_LIMIT, || {
                Ok(fixture.cluster.metadata_group()?.warnings.pop())
            })?;
            fixture.cluster.metadata_server(follower).start()
        })
    })
}

/// A follower hears nobody and stands for election. Its requests arrive when the network is
/// repaired.
#[test]
fn election_in_vain() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        fixture.leader_stays(|fixture, follower| {
            fixture.cluster.cut_off(follower)?;
            fixture.work_for(ELECTIONS)?;
            fixture.clients.go_on()?;
            ensure!(!fixture.serves(follower)?, "a follower serves on its own");
            fixture.cluster.repair();
            Ok(())
        })
    })
}

#[test]
fn leader_cut_off() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        let old = fixture.cluster.metadata_leader()?;
        let mut volumes = VolumesClient::new(fixture.connect(old)?);
        fixture.cluster.cut_off(old)?;
        let request = pb::ResizeVolumeRequest {
            name: MARKER.into(),
            size_bytes: 2 << 30,
            expected_size_bytes: None,
        };
        let change = fixture.runtime.spawn(async move { volumes.resize(request).await });
        fixture.wait_for_successor(old)?;
        ensure!(!fixture.serves(old)?, "two servers answer as leaders");
        fixture.all_works()?;
        fixture.cluster.repair();
        let change = fixture.runtime.block_on(change)?;
        ensure!(change.is_err(), "a server without a majority has made a change: {change:?}");
        fixture.cluster.wait_for_metadata_group()?;
        let marker = fixture.cluster.spline(&["volume", "info", MARKER])?;
        ensure!(
            marker["size_bytes"] == 1 << 30,
            "a change that no other server had came back: {marker}"
        );
        Ok(())
    })
}

/// Questions wait in the socket of a frozen leader. When it wakes, it is cut off, so that only its
/// own clock can warn it.
#[test]
fn leader_frozen() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        let old = fixture.cluster.metadata_leader()?;
        let channel = fixture.connect(old)?;
        fixture.runtime.block_on(marker_bytes(channel.clone()))?;
        fixture.cluster.metadata_server(old).stop()?;
        fixture.cluster.cut_off(old)?;
        fixture.wait_for_successor(old)?;
        fixture.cluster.spline(&["volume", "resize", MARKER, "2G"])?;
        let questions: Vec<_> =
            (0..8).map(|_| fixture.runtime.spawn(marker_bytes(channel.clone()))).collect();
        fixture.all_works()?;
        fixture.cluster.metadata_server(old).cont()?;
        for question in questions {
            let answer = fixture.runtime.block_on(question)?;
            ensure!(
                answer.as_ref().is_err_and(|status| status.code() == Code::Unavailable),
                "{answer:?}"
            );
        }
        fixture.cluster.repair();
        Ok(())
    })
}

/// The leader still has its lease. After a pause of its clock, that would prove nothing.
#[test]
fn a_leader_answers_nothing_without_its_followers() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        let leader = fixture.cluster.metadata_leader()?;
        let channel = fixture.connect(leader)?;
        let followers = fixture.others(leader);

        followers.iter().try_for_each(|at| fixture.cluster.metadata_server(*at).stop())?;
        let answer = fixture.runtime.block_on(marker_bytes(channel));
        followers.iter().try_for_each(|at| fixture.cluster.metadata_server(*at).cont())?;

        ensure!(answer.as_ref().is_err_and(|it| it.code() == Code::Unavailable), "{answer:?}");
        Ok(())
    })
}

/// No server leads for longer than a lease. Another gateway then reaches the new leader before the
/// one that has the volumes.
#[test]
fn leases_expired() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        let (old, follower) = (fixture.cluster.metadata_leader()?, fixture.follower()?);
        fixture.cluster.metadata_server(follower).stop()?;
        fixture.cluster.metadata_server(old).kill9()?;
        fixture.work_for(LEASE.1 * 3 / 2)?;
        fixture.cluster.gateway.stop()?;
        fixture.cluster.metadata_server(follower).cont()?;
        let mut sessions = SessionsClient::new(fixture.connect(fixture.wait_for_successor(old)?)?);
        for volume in fixture.clients.volumes() {
            let (gateway, newest_level) = ("other".into(), spline_types::Level::newest().get());
            let request =
                pb::OpenSessionRequest { volume, gateway, newest_level, ..Default::default() };
            let answer = fixture.runtime.block_on(sessions.open(request));
            ensure!(
                answer.as_ref().is_err_and(|status| status.code() == Code::FailedPrecondition),
                "{answer:?}"
            );
        }
        fixture.cluster.gateway.cont()?;
        fixture.all_works()?;
        fixture.cluster.metadata_server(old).start()
    })
}

#[test]
fn all_stopped() -> anyhow::Result<()> {
    with_servers(3, |fixture| {
        (0..3).try_for_each(|at| fixture.cluster.metadata_server(at).kill9())?;
        fixture.work_for(LEASE.1 * 3 / 2)?;
        // The only configured address stays dead, so a chunkserver must have the others on its
        // disk.
        fixture.cluster.chunkservers[0].restart()?;
        (1..3).try_for_each(|at| fixture.cluster.metadata_server(at).start())?;
        fixture.all_works()?;
        fixture.cluster.mds.start()
    })
}

/// In the end, none of the first three members is left.
#[test]
fn member_replaced() -> anyhow::Result<()> {
    (0..rounds(1)).try_for_each(|round| {
        with_servers(3, |fixture| {
            let ids =
                (0..3).map(|at| fixture.cluster.metadata_id(at)).collect::<Result<Vec<_>, _>>()?;
            // One that runs.
            fixture.add(Victim::of(round))?;
            fixture.remove(0, Victim::of(round))?;

            // One that is dead, and returns too late.
            fixture.cluster.metadata_server(1).kill9()?;
            let new = fixture.add(Victim::of(round + 1))?;
            fixture.cluster.remove_metadata_member(ids[1])?;
            fixture.kill_and_start(Victim::of(round + 1), new)?;
            fixture.ensure_rejected(1)?;

            // One that has lost its disk, and keeps its address. It must not vote under its old id.
            fixture.cluster.metadata_server(2).kill9()?;
            std::fs::remove_dir_all(fixture.cluster.metadata_dir(2))?;
            let file = fixture.cluster.dir().join("mds3.toml");
            let join = format!("join = [\"{}\", ", fixture.cluster.metadata_address(new));
            std::fs::write(&file, std::fs::read_to_string(&file)?.replace("join = [", &join))?;
            fixture.cluster.metadata_server(2).start()?;
            fixture.cluster.remove_metadata_member(ids[2])?;
            let group = fixture.cluster.wait_for_metadata_group()?;
            ensure!(
                group.members.iter().all(|member| !ids.contains(&member.id)),
                "first={ids:?} {group:?}"
            );
            fixture.survives_loss_of(1)
        })
    })
}

/// `member_replaced` also kills leaders, and adds and removes members.
mod soak {
    use super::*;

    #[test]
    fn leader_killed() -> anyhow::Result<()> {
        with_servers(3, |fixture| (0..rounds(2)).try_for_each(|_| fixture.survives_loss_of(1)))
    }

    #[test]
    fn member_added() -> anyhow::Result<()> {
        (0..rounds(1)).try_for_each(|round| {
            with_servers(1, |fixture| {
                for (iteration, voters) in [(1, 1), (0, 3), (0, 3), (1, 5)] {
                    let victim = Victim::of(round + iteration);
                    let new = fixture.add(victim)?;
                    fixture.cluster.wait_for_metadata_group()?;
                    fixture.kill_and_start(victim, new)?;
                    let group = fixture.cluster.wait_for_metadata_group()?;
                    let found =
                        group.members.iter().filter(|member| member.role != "learner").count();
                    ensure!(found == voters, "voters={found} wanted={voters} {group:?}");
                    fixture.clients.go_on()?;
                }
                fixture.survives_loss_of(2)
            })
        })
    }

    #[test]
    fn member_removed() -> anyhow::Result<()> {
        (0..rounds(1)).try_for_each(|round| {
            with_servers(5, |fixture| {
                fixture.remove(fixture.cluster.metadata_leader()?, Victim::of(round))?;
                for iteration in 1..4 {
                    fixture.remove(fixture.follower()?, Victim::of(round + iteration))?;
                }
                let last = fixture.cluster.metadata_id(fixture.cluster.metadata_leader()?)?;
                ensure!(
                    fixture.cluster.spline(&["mds", "rm", &last.to_string()]).is_err(),
                    "the last server was removed"
                );
                fixture.all_works()
            })
        })
    }
}
