//! Confinement: once this process has its sockets, it gives up its user, access to other files,
//! other programs, and most of the kernel interface.
//!
//! Called by `main` after [`crate::frontend::resources`] are taken and before any other thread
//! starts, because Landlock and seccomp bind the calling thread and the threads that it starts. A
//! guest that compromises nebd finds the descriptors that nebd has, and little else. Must not know:
//! exports, links.
//!
//! There are three layers, each for what the others cannot do:
//! - [`crate::sys::user_switch`]: becomes another user, for good. Whatever the kernel denies that
//!   user is out of reach.
//! - Landlock: puts files out of reach, whatever the user may do.
//! - [`seccomp`]: refuses to open, remove and rename files, also where there is no Landlock. It
//!   also refuses other programs and processes, connections of any kind, new executable memory, and
//!   system calls that open much of the kernel.
//!
//! The [`porter`](crate::sandbox::porter) has the same layers. It may still connect to unix
//! sockets, fork, and remove files in the directories of nebd's files.
//!
//! Landlock and seccomp are best effort. nebd also runs on kernels without them; the log and
//! `spline_nebd_confined` show whether it is confined. The new user may not be allowed to remove
//! this process's files at its end. Then dead sockets and empty status files stay behind; readers
//! skip them and the next start replaces them.

mod seccomp;

use crate::sys::user_switch::Account;
use landlock::{
    ABI, Access, AccessFs, AccessNet, BitFlags, PathBeneath, PathFd, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetStatus, Scope,
};
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use rustix::fs::Access as May;
use seccomp::Part;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The newest Landlock version that this was tested with. Newer features of a kernel are not used.
const LANDLOCK: ABI = ABI::V6;

/// nebd's own files, which its porter changes for it.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    /// Sockets and status files, which are removed at the end.
    pub removed: Vec<PathBuf>,
    /// The pid file, which is renamed once within its directory, from the first path to the second,
    /// and removed at the end.
    pub renamed: Option<(PathBuf, PathBuf)>,
}

/// The layers that are in effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Confinement {
    /// The process became another user, for good.
    pub user: bool,
    /// Files are out of reach, as far as the kernel's Landlock version allows.
    pub landlock: bool,
    /// Dangerous system calls are refused.
    pub seccomp: bool,
}

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Layer {
    by: &'static str,
}

impl Confinement {
    /// Registers the metric `spline_nebd_confined`: 1 or 0 for each layer.
    pub fn register(self, registry: &mut Registry) {
        let layers = Family::<Layer, Gauge>::default();
        for (by, is) in
            [("user", self.user), ("landlock", self.landlock), ("seccomp", self.seccomp)]
        {
            layers.get_or_create(&Layer { by }).set(is.into());
        }
        registry.register(
            "spline_nebd_confined",
            "1 for each layer that confines this process",
            layers,
        );
    }
}

/// Becomes `user`, if one is given, and gives up what this process does not need, if `confine` is
/// set.
///
/// # Errors
/// If the user does not exist, this process may not become it, or the new user could not write the
/// pid file later.
pub fn enter(user: Option<&str>, confine: bool, reach: &Reach) -> anyhow::Result<Confinement> {
    // Before Linux 6.4, rustix reads this from /proc when it is first asked, which is out of reach
    // later.
    let _ = rustix::param::page_size();

    let mut confinement = Confinement::default();
    if let Some(name) = user {
        let account = Account::find(name)?;
        account.own(&reach.removed)?;
        account.become_it()?;
        confinement.user = true;
        check_places(name, reach)?;
    }
    if confine {
        let restricted = restrict(Part::Nebd, &AllowedDirs::new())?;
        confinement = Confinement { user: confinement.user, ..restricted };
    }

    let Confinement { landlock, seccomp, .. } = confinement;
    match (confine, landlock && seccomp) {
        (false, _) => tracing::warn!(user, "not confined, because the config turns it off"),
        (true, true) => tracing::info!(user, landlock, seccomp, "confined"),
        (true, false) => {
            tracing::info!(
                user,
                landlock,
                seccomp,
                "partly confined, this kernel does not support the rest"
            );
        }
    }
    Ok(confinement)
}

/// Like [`enter`], for the porter. nebd has the same user and kernel, and tells what came of it.
pub(crate) fn enter_as_porter(user: Option<&str>, reach: &Reach) -> anyhow::Result<()> {
    // The directories are opened first, because the new user may not be allowed to open them.
    let places = places(reach);
    if let Some(name) = user {
        Account::find(name)?.become_it()?;
    }
    restrict(Part::Porter, &places).map(drop)
}

/// The directories that stay in reach, and what may be done in each.
type AllowedDirs = BTreeMap<PathBuf, (PathFd, BitFlags<AccessFs>)>;

fn places(reach: &Reach) -> AllowedDirs {
    let removed = reach.removed.iter().map(|path| (path, AccessFs::RemoveFile.into()));
    let renamed =
        reach.renamed.iter().map(|(_, path)| (path, AccessFs::RemoveFile | AccessFs::MakeReg));
    let mut places = AllowedDirs::new();
    for (path, rights) in removed.chain(renamed) {
        let dir = directory(path);
        match PathFd::new(dir) {
            Ok(opened) => {
                places.entry(dir.to_owned()).or_insert((opened, BitFlags::EMPTY)).1 |= rights;
            }
            // Files in it cannot be removed at the end; nothing else depends on it.
            Err(error) => {
                tracing::debug!(
                    path = %dir.display(),
                    %error,
                    "directory cannot be opened, files in it cannot be removed later"
                )
            }
        }
    }
    places
}

fn directory(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Checks early whether the new user can remove and rename the files.
fn check_places(user: &str, reach: &Reach) -> anyhow::Result<()> {
    let may_write =
        |path: &Path| rustix::fs::access(directory(path), May::WRITE_OK | May::EXEC_OK).is_ok();
    if let Some((_, path)) = reach.renamed.as_ref().filter(|(_, path)| !may_write(path)) {
        anyhow::bail!(
            "user may not write the pid file's directory: user={user} path={}",
            path.display()
        );
    }
    if let Some(path) = reach.removed.iter().find(|path| !may_write(path)) {
        tracing::info!(
            user,
            path = %path.display(),
            "user may not remove this file, it stays when the process ends"
        );
    }
    Ok(())
}

/// Confines the calling thread and the threads that it will start.
///
/// # Errors
/// If privileges cannot be renounced, which every kernel since 3.5 allows.
fn restrict(part: Part, places: &AllowedDirs) -> anyhow::Result<Confinement> {
    rustix::thread::set_no_new_privs(true)?;
    let landlock = shut_files(places).unwrap_or_else(|error| {
        tracing::warn!(%error, "Landlock failed, files stay in reach");
        RulesetStatus::NotEnforced
    });
    let seccomp = seccomp::install(part);
    if let Err(error) = &seccomp {
        tracing::warn!(%error, "seccomp failed, system calls are not restricted");
    }
    Ok(Confinement {
        user: false,
        landlock: landlock != RulesetStatus::NotEnforced,
        seccomp: seccomp.is_ok(),
    })
}

fn shut_files(places: &AllowedDirs) -> Result<RulesetStatus, landlock::RulesetError> {
    let mut ruleset = Ruleset::default()
        .handle_access(AccessFs::from_all(LANDLOCK))?
        .handle_access(AccessNet::from_all(LANDLOCK))?
        .scope(Scope::from_all(LANDLOCK))?
        .create()?;
    for (dir, rights) in places.values() {
        ruleset = ruleset.add_rule(PathBeneath::new(dir, *rights))?;
    }
    Ok(ruleset.restrict_self()?.ruleset)
}

#[cfg(test)]
mod tests;
