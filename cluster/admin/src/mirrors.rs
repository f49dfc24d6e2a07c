//! The calls on sites and mirrors.

use crate::message_macro::{plain_list, plain_message};
use crate::states::{MirrorRole, MirrorState};
use crate::{MdsClient, Result};
use serde::Serialize;
use spline_rpc::mds::{self as pb};
use spline_types::VolumeName;
use std::time::Duration;

plain_message! { Site {
    name: String, addresses: Vec<String>, fingerprint: String, prefix: Option<String>, pool: String,
    rate_bytes: u64, mirrors: u32, connected: bool, problem: String
} }
plain_message! { Mirror {
    name: String, site: String, role: MirrorRole as String, generation: u64, volumes: Vec<String>,
    every_ms: u64, state: MirrorState as String, point_age_ms: Option<u64>, unsent_bytes: u64,
    problem: String, peer_role: MirrorRole as String, peer_in_use: String, verifying: bool,
    point_unix_ms: Option<u64>, verified_unix_ms: Option<u64>, differing_bytes: u64, difference: String
} }
plain_message! { MirrorReply { changed: bool, warnings: Vec<String>; mirror: Mirror } }

impl Mirror {
    /// The problem, unless that is only the difference, which stops no round.
    pub fn obstacle(&self) -> Option<&str> {
        Some(self.problem.as_str()).filter(|it| !it.is_empty() && *it != self.difference)
    }
}

/// How other sites reach this cluster.
#[derive(Clone, Debug, Serialize)]
pub struct OwnSite {
    /// Those of its workers.
    pub addresses: Vec<String>,
    /// That of its authority.
    pub fingerprint: String,
    /// Why they can not; otherwise empty.
    #[serde(skip)]
    pub problem: String,
}

/// The settings of a site that are named. The others stay, or get their defaults.
#[derive(Clone, Debug, Default)]
pub struct SiteChanges {
    /// `HOST:PORT` of its workers.
    pub addresses: Vec<String>,
    /// That of its authority.
    pub fingerprint: Option<String>,
    /// It may create standbys whose names begin so.
    pub prefix: Option<String>,
    /// Their pool.
    pub pool: Option<String>,
    /// Most bytes that are sent to it in a second; 0 is no limit.
    pub rate: Option<u64>,
}

impl SiteChanges {
    fn request(&self, name: &str) -> pb::SiteRequest {
        let Self { addresses, fingerprint, prefix, pool, rate: rate_bytes } = self.clone();
        pb::SiteRequest { name: name.to_owned(), addresses, fingerprint, prefix, pool, rate_bytes }
    }
}

impl MdsClient {
    /// The other sites.
    pub async fn sites(&self) -> Result<Vec<Site>> {
        Ok(plain_list(self.list_sites().await?.sites))
    }

    /// How other sites reach this cluster.
    pub async fn own_site(&self) -> Result<OwnSite> {
        let pb::ListSitesReply { own_addresses, own_fingerprint, own_problem, .. } =
            self.list_sites().await?;
        Ok(OwnSite { addresses: own_addresses, fingerprint: own_fingerprint, problem: own_problem })
    }

    async fn list_sites(&self) -> Result<pb::ListSitesReply> {
        self.query(pb::sites::List, pb::ListSitesRequest {}).await
    }

    /// Adds a site, unless it exists as asked.
    pub async fn add_site(&self, name: &str, asked: &SiteChanges) -> Result<Site> {
        self.ensure(pb::sites::Add, asked.request(name)).await.map(Into::into)
    }

    /// Changes a site.
    pub async fn set_site(&self, name: &str, asked: &SiteChanges) -> Result<Site> {
        self.ensure(pb::sites::Set, asked.request(name)).await.map(Into::into)
    }

    /// Removes a site without mirrors. Returns whether it existed.
    pub async fn remove_site(&self, name: &str) -> Result<bool> {
        let asked = self.ensure(pb::sites::Remove, pb::NamedSite { name: name.to_owned() });
        Ok(asked.await?.existed)
    }

    /// This site's side of each mirror, by name.
    pub async fn mirrors(&self) -> Result<Vec<Mirror>> {
        let asked = self.query(pb::mirrors::List, pb::ListMirrorsRequest {});
        Ok(plain_list(asked.await?.mirrors))
    }

    /// The mirror that has a volume. Also `None` if the caller may not list mirrors.
    pub async fn mirror_of(&self, volume: &VolumeName) -> Option<Mirror> {
        let has_it = |mirror: &Mirror| mirror.volumes.iter().any(|it| it == volume.as_str());
        self.mirrors().await.ok()?.into_iter().find(has_it)
    }

    /// Adds a mirror, unless it exists as asked. A worker then has its standby created.
    pub async fn add_mirror(
        &self,
        name: &str,
        volumes: &[VolumeName],
        site: &str,
        every: Option<Duration>,
    ) -> Result<MirrorReply> {
        let request = pb::AddMirrorRequest {
            name: name.to_owned(),
            volumes: volumes.iter().map(ToString::to_string).collect(),
            site: site.to_owned(),
            // 0 would stand for the default.
            every_ms: every.map_or(0, |every| (every.as_millis() as u64).max(1)),
        };
        self.ensure(pb::mirrors::Add, request).await.map(Into::into)
    }

    /// Clones the point of a mirror. Returns the clones, whose names begin with `prefix`.
    pub async fn test_mirror(&self, name: &str, prefix: &str) -> Result<Vec<String>> {
        let request = pb::TestMirrorRequest { name: name.to_owned(), prefix: prefix.to_owned() };
        Ok(self.change(pb::mirrors::Test, request).await?.volumes)
    }

    /// Removes this site's side of a mirror.
    pub async fn remove_mirror(&self, name: &str) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Remove, mirror_request(name, false)).await.map(Into::into)
    }

    /// Stops the rounds of a mirror.
    pub async fn pause_mirror(&self, name: &str) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Pause, mirror_request(name, false)).await.map(Into::into)
    }

    /// Lets them go on.
    pub async fn resume_mirror(&self, name: &str) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Resume, mirror_request(name, false)).await.map(Into::into)
    }

    /// Begins to compare all of the point at both sides.
    pub async fn verify_mirror(&self, name: &str) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Verify, mirror_request(name, false)).await.map(Into::into)
    }

    /// Asks the primary to step down. With `force`, does without it.
    pub async fn promote_mirror(&self, name: &str, force: bool) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Promote, mirror_request(name, force)).await.map(Into::into)
    }

    /// Makes this side of a split brain the standby. `force` is for sessions of hosts that are
    /// gone.
    pub async fn demote_mirror(&self, name: &str, force: bool) -> Result<MirrorReply> {
        self.ensure(pb::mirrors::Demote, mirror_request(name, force)).await.map(Into::into)
    }
}

fn mirror_request(name: &str, force: bool) -> pb::MirrorRequest {
    pb::MirrorRequest { name: name.to_owned(), force }
}
