//! Leads a link from the name of a volume that has moved to the session of the destination.
//!
//! nebd accepts only the identity that it knows, and a guest only the traits. So such a link has an
//! *alias*, which shows the destination as the source. The epochs that nebd is told carry the
//! alias's number. A link that resumes thus finds the destination without the source, which may be
//! deleted by then, and its epoch is never taken for one of the source (`no_late_duplicate`).
//!
//! The aliases are in a file beside the link socket, which lasts as long as nebds do. The number is
//! that of the line. Versions of a line, newest first:
//!
//! 1: `1 NAME IDENTITY DESTINATION IDENTITY TRAITS`, with identities in hexadecimal.

use super::registry::{Registry, not_the_destination};
use super::{Caller, MemberKind, Membership};
use crate::engine::{Content, OpenError, OpenOptions, replaced};
use spline_link::{Accepted, Identity};
use spline_types::lock::Mutex;
use spline_types::{DiskTraits, Epoch, MoveRecord, Redirect, VolumeName};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

/// nebd is told the alias's number times this, plus the session's epoch, if that is small.
const EPOCHS_PER_ALIAS: u64 = 1_000_000_000_000;
/// Only a restore of the metadata takes epochs beyond this, and beyond [`EPOCHS_PER_ALIAS`] too.
const SMALL_EPOCHS: u64 = 1_000_000_000;
/// Any other epoch gets this bit, which no session has, and the number above its own bits.
const LARGE_ALIAS: u64 = 1 << 62;
const LARGE_EPOCH_BITS: u32 = 48;
/// Most aliases between two boots, so that their numbers fit into epochs.
const ALIASES_MAX: usize = 9000;
/// Most moves through which a name leads. Each costs an open.
const REDIRECTS_MAX: usize = 32;

/// The aliases of a gateway.
#[derive(Default)]
pub(crate) struct Aliases(Mutex<PathBuf>);

#[derive(Clone, PartialEq, Eq, Debug)]
struct Alias {
    source: (VolumeName, Identity),
    destination: (VolumeName, Identity),
    disk: DiskTraits,
}

/// The alias of one link.
pub(crate) struct NumberedAlias(u64, Alias);

impl Aliases {
    pub(crate) const fn at(file: PathBuf) -> Self {
        Self(Mutex::new(file))
    }

    /// As [`Registry::join`], but to wherever the name leads.
    pub(crate) async fn join(
        &self,
        registry: &Arc<Registry>,
        name: &VolumeName,
        mut options: OpenOptions,
        caller: Caller<'_>,
    ) -> Result<(Membership, Option<NumberedAlias>), OpenError> {
        let is_new = options.resumes.is_none();
        let resumed = self.resume(name, &mut options, registry.engines().is_of_cluster(name))?;
        let first = resumed.as_ref().map_or(name, |alias| &alias.destination.0);
        let (mut membership, left) = follow(registry, first, options, caller).await?;
        let Some((identity, disk)) = resumed.map(|it| (it.source.1, it.disk)).or(left) else {
            return match registry.served_as(name) {
                served if served == *name || !is_new => Ok((membership, None)),
                served => {
                    let session = Arc::clone(&membership.session);
                    drop(membership);
                    registry.link_left(session, None);
                    Err(OpenError::Held(format!(
                        "an export of this host uses the name for a volume that has moved; start \
                         that export by the new name first: volume={name} moved_to={served}"
                    )))
                }
            };
        };

        let session = Arc::clone(&membership.session);
        let traits = session.engine.traits();
        membership.set_kind(MemberKind::Alias(name.clone()));
        if caller.access.writes && traits.volatile_cache && !disk.volatile_cache {
            session.lifecycle.begin_write_through();
        }

        let destination = (session.name.clone(), traits.identity);
        match self.number(Alias { source: (name.clone(), identity), destination, disk }) {
            Ok(alias) => Ok((membership, Some(alias))),
            Err(error) => {
                drop(membership);
                registry.link_left(session, None);
                Err(error)
            }
        }
    }

    /// If a link resumes with an alias, returns that, and makes `options` those of the destination.
    fn resume(
        &self,
        name: &VolumeName,
        options: &mut OpenOptions,
        is_of_cluster: bool,
    ) -> Result<Option<Alias>, OpenError> {
        let epoch = options.resumes.map_or(0, Epoch::get);
        let (number, resumed) = match epoch.checked_sub(LARGE_ALIAS) {
            Some(rest) => (rest >> LARGE_EPOCH_BITS, rest % (1 << LARGE_EPOCH_BITS)),
            None if epoch % EPOCHS_PER_ALIAS >= SMALL_EPOCHS => return Ok(None),
            None => (epoch / EPOCHS_PER_ALIAS, epoch % EPOCHS_PER_ALIAS),
        };
        let Some(index) = number.checked_sub(1) else { return Ok(None) };

        let line =
            self.with_text(|text, _| Ok(text.lines().nth(index as usize).and_then(parse)))?;
        // nebd is not trusted: the number must be that of its own name.
        let is_its = |it: &Alias| it.source.0 == *name && Some(it.source.1) == options.known;
        let alias = line.filter(is_its);
        if alias.is_none() && is_of_cluster && epoch < LARGE_ALIAS {
            // It may be an epoch from after a restore. The metadata server refuses any other.
            return Ok(None);
        }
        let alias = alias.ok_or_else(|| {
            OpenError::Held(format!(
                "the volume has moved, but this gateway does not know the export's alias, or not \
                 its version; start the export again: volume={name} resumed_epoch={epoch}"
            ))
        })?;

        options.resumes = Some(Epoch::new(resumed));
        (options.known, options.kept) = (Some(alias.destination.1), None);
        options.content = Content::Served;
        Ok(Some(alias))
    }

    /// Adds an alias to the file, unless it is there.
    fn number(&self, alias: Alias) -> Result<NumberedAlias, OpenError> {
        let line = alias.to_string();
        let index = self.with_text(|text, file| {
            if let Some(index) = text.lines().position(|known| known == line) {
                return Ok(index);
            }
            append(file, text, &format!("{line}\n"))
        })?;
        Ok(NumberedAlias(index as u64 + 1, alias))
    }

    /// Checks that the exports of a volume could follow it.
    pub(crate) fn ensure_room(&self) -> Result<(), OpenError> {
        self.with_text(|text, file| append(file, text, "").map(drop))
    }

    /// Reads the file anew, because the previous process of an upgrade may have added to it.
    fn with_text<T>(
        &self,
        work: impl FnOnce(&str, &Path) -> io::Result<T>,
    ) -> Result<T, OpenError> {
        let file = self.0.lock();
        let text = match fs::read_to_string(&*file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => text,
        };
        text.and_then(|text| work(&text, &file)).map_err(|error| {
            OpenError::Unavailable(format!(
                "can not keep the old names of moved volumes: path={} error={error}",
                file.display()
            ))
        })
    }
}

/// Replaces the file by its `text` and `more`. Returns the number of lines before that.
fn append(file: &Path, text: &str, more: &str) -> io::Result<usize> {
    let count = text.lines().count();
    if count >= ALIASES_MAX {
        return Err(io::Error::other(format!("at most {ALIASES_MAX} fit until this host boots")));
    }
    spline_atomic_file::replace(file, [text, more].concat().as_bytes(), Default::default())?;
    Ok(count)
}

/// Joins the session to which a name leads. If the volume of that name has moved, also returns what
/// its guests know of it.
pub(crate) async fn follow(
    registry: &Arc<Registry>,
    first: &VolumeName,
    mut options: OpenOptions,
    caller: Caller<'_>,
) -> Result<(Membership, Option<(Identity, DiskTraits)>), OpenError> {
    let mut name = first.clone();
    let mut left = None;

    for _ in 0..=REDIRECTS_MAX {
        match registry.join(&name, options.clone(), caller).await {
            Ok(membership) => return Ok((membership, left)),
            Err(OpenError::Moved(identity, record)) => {
                let redirect = redirected(&name, identity, record, &mut options)?;
                left.get_or_insert((identity, redirect.disk));
                name = redirect.to;
            }
            Err(error) if left.is_none() => return Err(error),
            Err(error) => return Err(error.with(format!("{first} has moved to {name}"))),
        }
    }

    Err(OpenError::NotFound(format!(
        "the volume has moved too often, use a later name: volume={first} later={name} \
         limit={REDIRECTS_MAX}"
    )))
}

/// Makes the checks that an open of the source would make, and turns `options` into those for the
/// destination.
fn redirected(
    name: &VolumeName,
    identity: Identity,
    record: MoveRecord,
    options: &mut OpenOptions,
) -> Result<Redirect, OpenError> {
    if let Some(known) = options.known.filter(|known| *known != identity) {
        return Err(replaced(name, identity, known));
    }
    if matches!(options.content, Content::MovedBy(id) if !record.is_destination_of(id)) {
        return Err(not_the_destination(name));
    }
    let no_redirect = || OpenError::Internal(format!("moved without a destination: volume={name}"));
    let redirect = *record.redirect.ok_or_else(no_redirect)?;

    let writer_resumes = options.resumes.filter(|_| !options.read_only);
    if let Some(resumed) = writer_resumes.filter(|resumed| !redirect.run.contains(resumed)) {
        return Err(OpenError::Held(format!(
            "another gateway has held and moved the volume in the meantime, unanswered writes are \
             not carried out: volume={name} resumed_epoch={resumed} moved_to={}",
            redirect.to
        )));
    }

    // A reader may be on another host, and must not continue the run of the writer.
    options.resumes = writer_resumes.and(Some(redirect.next_epoch));
    (options.known, options.kept) = (None, None);
    // Only the open shows whether the name still belongs to the destination.
    options.force = false;
    options.content = Content::MovedBy(redirect.id);
    Ok(redirect)
}

impl NumberedAlias {
    /// Turns the welcome of the destination into one of the source.
    pub(crate) fn translate(&self, accepted: &mut Accepted) {
        let Self(number, Alias { source: (_, identity), disk, .. }) = self;
        accepted.identity = *identity;
        accepted.epoch = numbered(*number, accepted.epoch);
        accepted.geometry.block_size = disk.block_size;
        accepted.traits.volatile_cache = disk.volatile_cache;
        accepted.traits.rotational = disk.rotational;
        accepted.traits.discard_bytes = disk.discard_bytes;
    }
}

/// The epoch that nebd is told.
const fn numbered(number: u64, epoch: Epoch) -> Epoch {
    Epoch::new(match epoch.get() {
        small @ 0..SMALL_EPOCHS => number * EPOCHS_PER_ALIAS + small,
        large => LARGE_ALIAS + (number << LARGE_EPOCH_BITS) + large,
    })
}

impl fmt::Display for Alias {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { source: (from, old), destination: (to, new), disk } = self;
        write!(f, "1 {from} {:x} {to} {:x} {disk}", old.0, new.0)
    }
}

fn parse(line: &str) -> Option<Alias> {
    let mut words = line.strip_prefix("1 ")?.splitn(5, ' ');
    let mut volume = || {
        let name = words.next()?.parse().ok()?;
        let identity = u128::from_str_radix(words.next()?, 16).ok()?;
        Some((name, Identity(identity.try_into().ok()?)))
    };
    Some(Alias { source: volume()?, destination: volume()?, disk: words.next()?.parse().ok()? })
}

#[cfg(test)]
mod tests {
    use super::*;
    use spline_types::MoveId;

    const DISK: &str = "block_size=512 volatile_cache=true rotational=false discard_bytes=0";

    fn resuming(epoch: u64, id: u64) -> OpenOptions {
        let (resumes, known) = (Some(Epoch::new(epoch)), Identity::new(0, id));
        OpenOptions { resumes, known, ..OpenOptions::default() }
    }

    #[test]
    fn an_epoch_leads_only_its_own_export_to_the_destination() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let aliases = Aliases::at(dir.path().join("aliases"));
        let lines = [format!("1 a 1 b 1f {DISK}"), format!("1 c 2 d 20 {DISK}")];
        for at in [0, 1, 0] {
            let numbered = aliases.number(parse(&lines[at]).expect("reads")).expect("stores");
            assert_eq!((numbered.0, &numbered.1.to_string()), (at as u64 + 1, &lines[at]));
        }
        assert_eq!(parse(&format!("2 a 1 b 1f {DISK}")), None);

        let name = "a".parse().expect("a name");
        let mut options = resuming(EPOCHS_PER_ALIAS + 7, 1);
        assert_eq!(aliases.resume(&name, &mut options, false), Ok(parse(&lines[0])));
        assert_eq!((options.resumes, options.known), (Some(Epoch::new(7)), Identity::new(0, 31)));
        assert_eq!(aliases.resume(&name, &mut resuming(7, 1), false), Ok(None));
        for (number, id) in [(1, 2), (2, 2), (3, 1)] {
            let refused =
                aliases.resume(&name, &mut resuming(number * EPOCHS_PER_ALIAS, id), false);
            assert!(matches!(refused, Err(OpenError::Held(_))), "{refused:?}");
        }
    }

    #[test]
    fn an_epoch_from_after_a_restore_is_no_alias_and_fits_into_one() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let aliases = Aliases::at(dir.path().join("aliases"));
        let (name, alias) = ("a".parse().expect("a name"), parse(&format!("1 a 1 b 1f {DISK}")));
        aliases.number(alias.clone().expect("reads")).expect("stores");

        for restored in [31_432_871_247_873, 32 * EPOCHS_PER_ALIAS + 7] {
            assert_eq!(aliases.resume(&name, &mut resuming(restored, 1), true), Ok(None));
            let mut options = resuming(numbered(1, Epoch::new(restored)).get(), 1);
            assert_eq!(aliases.resume(&name, &mut options, true), Ok(alias.clone()));
            assert_eq!(options.resumes, Some(Epoch::new(restored)));
        }
    }

    #[test]
    fn only_the_last_run_of_the_source_goes_on_at_the_destination() {
        let follow = |mut options: OpenOptions| {
            let record = format!("1 to=b id=8 since=3 epoch=5 next=9 {DISK}").parse();
            let (name, identity) =
                ("a".parse().expect("a name"), Identity::new(0, 1).expect("one"));
            redirected(&name, identity, record.expect("reads"), &mut options)
                .map(|_| (options.resumes.map(Epoch::get), options.content))
        };

        let content = Content::MovedBy(MoveId(8));
        assert_eq!(follow(resuming(3, 1)), Ok((Some(9), content)));
        assert_eq!(follow(OpenOptions::default()), Ok((None, content)));
        assert!(matches!(follow(resuming(2, 1)), Err(OpenError::Held(_))));
        assert!(matches!(follow(resuming(5, 2)), Err(OpenError::Replaced(_))));
        let led_here = OpenOptions { content, ..OpenOptions::default() };
        assert!(matches!(follow(led_here), Err(OpenError::Replaced(_))));
    }
}
