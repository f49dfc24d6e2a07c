//! The text of `spline fs ls`, and the line about file systems in the status.

use super::server::NO_SERVER;
use crate::mds_connection::is_confined;
use crate::ui::output::{counted, or_dash, table};
use spline_admin::file_systems::{FileServer, FileSystem, FileSystems};
use spline_admin::states::ServerState;
use spline_types::ByteSize;

pub(super) fn human(FileSystems { file_systems, servers }: &FileSystems) -> String {
    let file_systems = if file_systems.is_empty() {
        "no file systems; create one with: spline fs create NAME SIZE\n".to_owned()
    } else {
        let header =
            ["name", "size", "used", "files", "mounts", "waiting", "state", "server", "pool"];
        table(&header, &[1, 2, 3, 4, 5], file_systems.iter().map(file_system_row))
    };

    let servers = if is_confined() {
        String::new()
    } else if servers.is_empty() {
        NO_SERVER.to_owned()
    } else {
        table(&["file server", "state", "serves", "build"], &[2], servers.iter().map(server_row))
    };
    format!("{file_systems}\n{servers}")
}

fn file_system_row(file_system: &FileSystem) -> Vec<String> {
    let usage = file_system.usage.as_ref();
    vec![
        file_system.name.clone(),
        ByteSize(file_system.size_bytes).to_string(),
        usage.map_or_else(|| "-".into(), |usage| ByteSize(usage.used_bytes).to_string()),
        usage.map_or_else(|| "-".into(), |usage| usage.files.to_string()),
        file_system.mounts.to_string(),
        file_system.waiting_mounts.len().to_string(),
        file_system.state.to_string(),
        or_dash(&file_system.server),
        file_system.pool.clone(),
    ]
}

fn server_row(server: &FileServer) -> Vec<String> {
    let FileServer { address, state, file_systems, version } = server.clone();
    vec![address, state.to_string(), file_systems.to_string(), version]
}

/// One line; nothing for a cluster without file systems.
pub(super) fn summary(FileSystems { file_systems, servers }: &FileSystems) -> String {
    if file_systems.is_empty() {
        return String::new();
    }
    format!(
        "{}: {}, {} waiting, {} of {} up\n",
        counted(file_systems.len() as u64, "file system"),
        counted(file_systems.iter().map(|it| u64::from(it.mounts)).sum(), "mount"),
        file_systems.iter().map(|it| it.waiting_mounts.len()).sum::<usize>(),
        servers.iter().filter(|server| server.state == ServerState::Up).count(),
        counted(servers.len() as u64, "file server"),
    )
}
