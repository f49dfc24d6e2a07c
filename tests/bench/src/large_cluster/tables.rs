//! Writes the tables of a large cluster in one transaction. Through the log, a million commands
//! would take many minutes.

use serde_json::json;
use spline_mds::storage::tables::Store;
use spline_metadata::MetaState;
use spline_metadata::command::tenants::{TenantChange, TenantCommand};
use spline_metadata::command::{Answer, Command, Members};
use spline_metadata::record::Gateway;
use spline_metadata::record::pools::Attributes;
use spline_metadata::record::tenants::TenantSettings;
use spline_trust::Authority;
use spline_types::{
    BlockSize, ChunkserverId, CopysetId, Level, OnUnavailable, SegmentIndex, VolumeLimits,
};
use std::net::SocketAddr;
use std::path::Path;

/// Chunkservers take turns in so many zones.
pub(super) const ZONES: u32 = 5;
/// For each chunkserver.
const COPYSETS: u32 = 100;
/// For each chunkserver.
const VOLUMES: u32 = 1000;
/// Volumes take turns in so many values of the label `owner`.
pub(super) const OWNERS: u32 = 1000;

/// The name of a volume, as long as those that orchestrators give.
pub(super) fn name(number: u32) -> String {
    format!("pvc-{number:036}")
}

/// Makes a data directory, with a chunkserver for each address, and so many segments in each
/// volume. All volumes but the first take turns in so many tenants.
pub(super) fn write(
    dir: &Path,
    addresses: &[SocketAddr],
    segments: u32,
    tenants: u32,
) -> anyhow::Result<MetaState> {
    let (mut state, servers) = (MetaState::default(), addresses.len() as u32);
    state.apply(&Command::Found { cluster: format!("{:032x}", rand::random::<u128>()) })?;
    state.apply(&Command::FoundAt { level: Level::newest() })?;

    for (at, address) in (0..).zip(addresses) {
        state.apply(&Command::RegisterChunkserver {
            store_uuid: format!("{at:032x}"),
            address: address.to_string(),
            zone: format!("z{}", at % ZONES),
            election_max_ms: 0,
            replaces: None,
            now_ms: 1,
        })?;
    }

    // Even, in distinct zones, and within the default scatter width.
    let members = |at: u32| {
        let step = 1 + at / servers % (ZONES - 1);
        Members(
            (0..3).map(|member| ChunkserverId::new((at + member * step) % servers + 1)).collect(),
        )
    };
    state.apply(&Command::CreateCopysets {
        copysets: (0..servers * COPYSETS).map(members).collect(),
    })?;

    if tenants > 0 {
        add_tenants(&mut state, tenants)?;
    }

    let mut copysets = (1..=servers * COPYSETS).map(CopysetId::new).cycle();
    for number in 0..servers * VOLUMES {
        let tenant = number.checked_rem(tenants).filter(|_| number > 0);
        let prefix = tenant.map(|it| format!("t{it}/")).unwrap_or_default();
        add_volume(&mut state, &prefix, number, segments, &mut copysets)?;
        state.take_changed();
    }

    std::fs::create_dir_all(dir)?;
    Store::open(&dir.join("meta.redb"))?.replace(&state, None)?;
    Ok(state)
}

/// Tenants need a closed cluster. The command for that is private, so it is read from its stored
/// form.
fn add_tenants(state: &mut MetaState, count: u32) -> anyhow::Result<()> {
    state.apply(&Command::RaiseLevel { level: Level::newest(), force: true })?;
    let (authority, closed) = (Authority::generate()?, json!({"networks": [], "until_ms": null}));
    let found = json!({"hosts": {"found": [authority.certificate(), 1, closed, []]}});
    state.apply(&serde_json::from_value(found)?)?;

    let settings =
        TenantSettings { max_bytes: Some(10 << 40), max_volumes: Some(200), ..Default::default() };
    for number in 0..count {
        let name = format!("t{number}").parse().map_err(anyhow::Error::msg)?;
        state.apply(&Command::Tenants(TenantCommand::Add(TenantChange {
            name,
            settings,
            key: None,
        })))?;
    }
    Ok(())
}

fn add_volume(
    state: &mut MetaState,
    prefix: &str,
    number: u32,
    segments: u32,
    copysets: &mut impl Iterator<Item = CopysetId>,
) -> anyhow::Result<()> {
    let name = format!("{prefix}{}", name(number)).parse().map_err(anyhow::Error::msg)?;
    let labels = [
        ("env", "prod".into()),
        ("owner", format!("team{}", number % OWNERS)),
        ("tier", "db".into()),
    ];
    let labels = labels.map(|(key, value): (_, String)| (key.to_owned(), value));
    let create = Command::CreateVolume {
        name,
        size: 10 << 30,
        block_size: BlockSize::B512,
        on_unavailable: OnUnavailable::Wait,
        limits: VolumeLimits::NONE,
        now_ms: 1,
        attributes: Attributes { labels: labels.into(), ..Attributes::default() },
    };
    let Answer::Volume(volume) = state.apply(&create)? else {
        anyhow::bail!("volume {number} got no id")
    };

    let epoch = state.volume(volume).map(|row| row.epoch).unwrap_or_default();
    let gateway = Gateway { id: "host".into(), place: None, level: Level::newest() };
    let open = Command::OpenSession { volume, epoch, gateway, resumes: false, now_ms: 1 };
    let Answer::Epoch(epoch) = state.apply(&open)? else {
        anyhow::bail!("volume {number} got no session")
    };

    for index in (0..segments).map(SegmentIndex::new) {
        state.apply(&Command::AllocateSegment {
            volume,
            epoch,
            index,
            copysets: copysets.take(3).collect(),
        })?;
    }
    state.apply(&Command::CloseSession { volume, epoch })?;
    Ok(())
}
