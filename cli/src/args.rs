//! The commands and flags of the command line, and their help texts.
//!
//! Called by `main`. Must not know how commands are carried out.

mod aliases;

use crate::flags::size::NewSize;
use clap::{Args, Parser, Subcommand, ValueEnum};
use spline_nbd_device::Device;
use spline_process::config::{path, rate};
use spline_types::{ByteSize, LimitChange, OnUnavailable, VolumeName};
use std::net::SocketAddr;
use std::path::PathBuf;

/// Default link socket of a gateway.
pub(crate) const GATEWAY_SOCKET: &str = "/run/spline/gateway.sock";
/// Default addresses of a gateway's administration service, tried in this order.
pub(crate) const GATEWAY_ADMIN: [&str; 2] = ["/run/spline/admin.sock", "127.0.0.1:6710"];
/// Default addresses of a metadata server, tried in this order.
pub(crate) const MDS: [&str; 2] = ["/run/spline/mds.sock", "127.0.0.1:6700"];
/// Default directory of status files.
pub(crate) const RUNTIME_DIR: &str = "/run/spline";
/// Help of `--migrate`.
pub(crate) const MIGRATE: &str = "Be the destination of a live migration: read while another host has the volume, and take it over at \
    the first write or with `spline export take-over`";

/// Replicated volumes as block devices
#[derive(Parser, Debug)]
#[command(
    name = "spline",
    version,
    mut_subcommands = aliases::accept,
    after_help = "Example:\n  spline dev                          try a whole cluster in one process\n  spline volume create disk0 10G\n  spline nbd export disk0 --socket /tmp/disk0.sock\n\nExit status: 0 success, 1 failure, 2 wrong usage.\nAn empty environment variable counts as not set. With --json, errors are printed as JSON too, on standard error.\n\nThe commands volume and cluster ask this host's gateway which cluster it belongs to, and refuse to change another\ncluster. The gateway's address is in SPLINE_GATEWAY_ADMIN; set it to none to skip this check."
)]
pub struct Cli {
    /// Flags of every command.
    #[command(flatten)]
    pub global: Global,
    /// What to do.
    #[command(subcommand)]
    pub command: Command,
}

/// Flags of every command.
#[derive(Args, Clone, Debug)]
pub struct Global {
    /// Addresses of the metadata servers, separated by commas: HOST:PORT, or the path of a unix socket. A host that has joined knows them
    #[arg(
        long,
        global = true,
        env = "SPLINE_MDS",
        value_delimiter = ',',
        default_values = MDS,
        value_name = "HOST:PORT"
    )]
    pub mds: Vec<String>,
    /// Directory of this host's key and certificate
    #[arg(long, global = true, env = "SPLINE_TRUST_DIR", default_value = "/var/lib/spline/trust", value_name = "DIR", value_parser = path::parser())]
    pub trust_dir: PathBuf,
    /// Print JSON for programs instead of text for people
    #[arg(long, global = true)]
    pub json: bool,
}

/// The commands.
#[derive(Subcommand, Debug)]
pub enum Command {
    /// Create, list, resize, limit, rename, delete, save and load volumes
    #[command(subcommand, after_help = "Example:\n  spline volume create disk0 10G")]
    Volume(Volume),
    /// Create, list, rename and delete snapshots, roll a volume back
    #[command(subcommand, visible_alias = "snap", after_help = format!("Example:\n  spline snapshot create vm1@monday\n\n{}", crate::ui::exit::HELP))]
    Snapshot(crate::commands::snapshot::SnapshotCommand),
    /// Commands on clones.
    #[command(flatten)]
    Clones(crate::commands::clone::CloneCommand),
    /// Copy into a clone what it still reads from its parent or backup, also while it is in use. Needs a worker
    #[command(after_help = format!("Example:\n  spline flatten vm2\n\n{}", crate::ui::exit::HELP))]
    Flatten(crate::commands::task::Flatten),
    /// Back volumes up to S3 or a directory, and restore them. Needs a worker
    #[command(subcommand, after_help = format!("Example:\n  spline backup create vm1\n\n{}", crate::ui::exit::HELP))]
    Backup(crate::commands::backup::VolumeBackupCommand),
    /// List, wait for and cancel what the workers do
    #[command(subcommand, after_help = format!("Example:\n  spline task ls\n\n{}", crate::ui::exit::HELP))]
    Task(crate::commands::task::TaskCommand),
    /// Serve volumes to NBD clients
    #[command(subcommand, after_help = "Example:\n  spline nbd export disk0 --socket /tmp/disk0.sock")]
    Nbd(Nbd),
    /// Serve volumes to virtual machines, as vhost-user-blk disks
    #[command(subcommand, after_help = "Example:\n  spline vhost export disk0 --queues 4")]
    Vhost(Vhost),
    /// Start, stop and take over the exports of guests; for programs that run and migrate them
    #[command(subcommand, after_help = format!("Example:\n  spline export start disk0 --migrate\n\n{}", crate::ui::exit::HELP))]
    Export(crate::commands::export::ExportCommand),
    /// What libvirt runs to give its domains their disks
    #[command(
        subcommand,
        after_help = "Example:\n  install -D /usr/share/spline/libvirt/hook /etc/libvirt/hooks/qemu.d/spline"
    )]
    Libvirt(crate::commands::libvirt::LibvirtCommand),
    /// Show the state of the cluster, remove a lost chunkserver, finish an upgrade
    #[command(subcommand, after_help = "Example:\n  spline cluster status")]
    Cluster(Cluster),
    /// Short for `cluster status`
    #[command(after_help = "Example:\n  spline status --wait 1min")]
    Status {
        /// Wait until every copyset is healthy, at most for this time
        #[arg(long, value_name = "DURATION", value_parser = crate::flags::value::seconds)]
        wait: Option<u32>,
        /// List every copyset
        #[arg(long)]
        copysets: bool,
    },
    /// Let hosts join the cluster, list and remove them, renew their keys
    #[command(subcommand, after_help = "Example:\n  spline host add host2 host3")]
    Host(crate::commands::host::HostCommand),
    /// Make this host a part of a cluster, with a token from `spline host add`. Needs root
    #[command(
        after_help = "Examples:\n  spline join 10.0.0.1:6700 spl1-…\n  spline join 10.0.0.1:6700 - < token        other users do not see the token"
    )]
    Join(crate::commands::join::Join),
    /// Show and replace the authority that signs the certificates of hosts
    #[command(subcommand, after_help = "Example:\n  spline authority show")]
    Authority(crate::commands::authority::AuthorityCommand),
    /// Show who has done what, when, from where, and with what outcome
    #[command(
        after_help = "Examples:\n  spline audit disk0\n  spline audit --user alice --since 2h\n  spline audit --action host.join --failed"
    )]
    Audit(crate::commands::audit::Audit),
    /// Show and remove metadata servers, back up the metadata
    #[command(subcommand, after_help = "Example:\n  spline mds status")]
    Mds(Mds),
    /// Show the state of this host's gateway, upgrade it while guests run
    #[command(subcommand, after_help = "Example:\n  spline gateway status")]
    Gateway(Gateway),
    /// Show the busiest volumes and the slowest disks of the cluster, every second, until q is pressed
    Top(crate::commands::top::Top),
    /// Run a whole cluster in one process, with one volume exported over NBD, until Ctrl-C
    #[command(
        after_help = "Examples:\n  spline dev                 data stays in ./.dev\n  spline dev --check         write, read back, verify through NBD, then stop"
    )]
    Dev(Dev),
    /// Print the version of this program
    #[command(after_help = "Example:\n  spline version --json")]
    Version,
    /// Print a shell's completion script
    #[command(after_help = "Example:\n  spline completions bash > /etc/bash_completion.d/spline")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// Commands on volumes.
#[derive(Subcommand, Debug)]
pub enum Volume {
    /// Create a volume; it uses disk space only for data that is written
    #[command(
        after_help = "Example:\n  spline volume create disk0 10G --block-size 4096 --on-unavailable fail-after:60"
    )]
    Create {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::new_volume)]
        name: VolumeName,
        /// The volume's size, such as 10G or 512MiB (both are powers of two)
        #[arg(required_unless_present = "size_flag")]
        size: Option<ByteSize>,
        /// The same as SIZE
        #[arg(long = "size", short = 's', value_name = "SIZE", conflicts_with = "size")]
        size_flag: Option<ByteSize>,
        /// Smallest block that guests can address. Disk images are usually made for 512. Guests are always told that 4096 is the best
        /// size
        #[arg(long, value_enum, default_value = "512")]
        block_size: BlockSizeArg,
        /// What happens to requests while the cluster can not serve them: wait, or fail-after:DURATION, such as fail-after:1min
        #[arg(long, default_value = "wait", value_name = "POLICY")]
        on_unavailable: OnUnavailable,
        /// Limit what the volume's clients may do together, as in `volume set`; several times for several limits
        #[arg(long = "limit", value_name = "LIMIT=VALUE", value_parser = crate::flags::size::limit)]
        limits: Vec<LimitChange>,
    },
    /// List all volumes
    #[command(after_help = "Example:\n  spline volume ls --json")]
    Ls,
    /// Show one volume
    #[command(after_help = "Example:\n  spline volume info disk0")]
    Info {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::volume)]
        name: VolumeName,
    },
    /// Enlarge a volume; guests see the new size at once or when they reconnect
    #[command(after_help = "Examples:\n  spline volume resize disk0 20G\n  spline volume resize disk0 +10G")]
    Resize {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::volume)]
        name: VolumeName,
        /// The volume's new size, which must not be smaller than the old one; or + and what to add
        #[arg(required_unless_present = "size_flag", allow_hyphen_values = true)]
        size: Option<NewSize>,
        /// The same as SIZE
        #[arg(
            long = "size",
            short = 's',
            value_name = "SIZE",
            conflicts_with = "size",
            allow_hyphen_values = true
        )]
        size_flag: Option<NewSize>,
    },
    /// Limit what a volume's clients may do together. Takes effect within two seconds, also for guests that run. Limits that are not
    /// named stay as they are
    #[command(
        after_help = "Limits:\n  iops=COUNT       requests per second\n  bandwidth=SIZE   data per second\n  burst=DURATION   a volume that was idle may catch up on this much time (default: 100ms)\n\nExamples:\n  spline volume set disk0 iops=500 bandwidth=100M burst=10s\n  spline volume set disk0 iops=none                            remove a limit"
    )]
    Set {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::limited)]
        name: VolumeName,
        /// What to limit, such as iops=500 or bandwidth=100M
        #[arg(required = true, value_name = "LIMIT=VALUE", value_parser = crate::flags::size::limit)]
        limits: Vec<LimitChange>,
    },
    /// Rename a volume; it must not be exported
    #[command(after_help = "Example:\n  spline volume rename disk0 web-1")]
    Rename {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::volume)]
        name: VolumeName,
        /// The volume's new name
        #[arg(value_parser = crate::flags::value::new_volume)]
        new_name: VolumeName,
        /// Do it even if the gateway that has the volume open does not respond; only if that host is gone for good
        #[arg(long)]
        force: bool,
    },
    /// Delete a volume and all its data. Asks for confirmation first. In a script, where nobody can answer, it needs --yes; without it,
    /// nothing is deleted and the exit status is 2
    #[command(after_help = "Example:\n  spline volume rm disk0 --yes")]
    Rm {
        /// The volume's name
        #[arg(value_parser = crate::flags::value::volume)]
        name: VolumeName,
        /// Do not ask for confirmation
        #[arg(long, short)]
        yes: bool,
        /// Do it even if the gateway that has the volume open does not respond; only if that host is gone for good
        #[arg(long)]
        force: bool,
        /// What becomes of its snapshots. Without this, a volume that has any is not deleted. Its clones go on working in any case
        #[arg(long, value_enum)]
        snapshots: Option<crate::flags::value::ItsSnapshots>,
    },
    /// Commands that copy content.
    #[command(flatten)]
    Transfer(crate::transfer::TransferCommand),
}

/// Block sizes to choose from.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum BlockSizeArg {
    /// 512 bytes
    #[value(name = "512")]
    B512,
    /// 4096 bytes
    #[value(name = "4096", aliases = ["4k", "4K"])]
    B4096,
}

/// Commands on NBD exports.
#[derive(Subcommand, Debug)]
pub enum Nbd {
    /// Start a nebd process that serves a volume, wait until it is ready, and print its NBD URI. If the volume is exported already, only
    /// print the URI
    #[command(
        after_help = "Examples:\n  spline nbd export disk0 --socket /tmp/disk0.sock\n  spline nbd export disk0 --tcp 127.0.0.1:10809 --read-only"
    )]
    Export(NbdExport),
    /// Stop the nebd process that serves a volume. Its clients are disconnected; the volume is not deleted
    #[command(after_help = "Example:\n  spline nbd rm disk0")]
    Rm {
        /// The volume, as `nbd ls` shows it
        volume: String,
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// Make a volume a block device of this host, wait until it is there, and print the device. A volume that is mapped already keeps its
    /// device. Needs root
    #[command(
        after_help = "Examples:\n  spline nbd map disk0\n  spline nbd map vm/web /dev/nbd3 --read-only\n  mount $(spline nbd map disk0) /mnt"
    )]
    Map(Map),
    /// Disconnect the block device of a volume. Refused while anybody uses it
    #[command(after_help = "Examples:\n  spline nbd unmap disk0\n  spline nbd unmap /dev/nbd3")]
    Unmap {
        /// The volume or its device, as `nbd ls` shows them
        target: String,
        /// Disconnect it although it is in use; its users get errors, and lose what they have not written yet
        #[arg(long)]
        force: bool,
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// Map all volumes that a file names, as at boot. Each line has a volume, its device or -, and the options read-only and shared
    #[command(after_help = "Example:\n  echo 'disk0 /dev/nbd0' >> /etc/spline/nbdtab\n  spline nbd map-all")]
    MapAll(MapAll),
    /// Disconnect the block devices of all volumes. Those that are in use stay
    #[command(after_help = "Example:\n  spline nbd unmap-all")]
    UnmapAll {
        /// Wait until nobody uses the devices. One that has answered no request for this long is disconnected by force: its users get
        /// errors, and lose what they have not written yet
        #[arg(long, value_name = "DURATION", value_parser = crate::flags::value::seconds)]
        until_stuck: Option<u32>,
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// List the exports and mapped volumes of this host
    #[command(after_help = "Example:\n  spline nbd ls")]
    Ls {
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// Print the element that libvirt's domain XML needs for an export
    #[command(after_help = "Example:\n  spline nbd xml disk0 --target vdb --hook")]
    Xml(crate::commands::libvirt::print::Wanted),
    /// Manage the clients that may use this host's exports over TLS
    #[command(subcommand, after_help = "Example:\n  spline nbd client add web1 --write 'web1-*'")]
    Client(crate::commands::nbd::tls::ClientCommand),
    /// Make the certificate by which clients know a server of NBD over TLS. Connected clients notice nothing
    #[command(
        after_help = "Examples:\n  spline nbd certify host1.example.org 10.0.0.1\n  spline nbd certify host2 10.0.0.2 --out host2.pem"
    )]
    Certify(crate::commands::nbd::tls::Certify),
}

/// What to export to NBD clients, and where.
#[derive(Args, Debug)]
pub struct NbdExport {
    /// What every export has.
    #[command(flatten)]
    pub export: Export,
    /// Wait for the volume.
    #[arg(long, conflicts_with_all = ["force", "shared", "read_only"], help = MIGRATE)]
    pub migrate: bool,
    /// Listen on this unix socket (default: one in the runtime directory)
    #[arg(long, value_name = "PATH", conflicts_with = "tcp", value_parser = path::parser())]
    pub socket: Option<PathBuf>,
    /// Listen on this TCP address; only on loopback, unless --allow-insecure is given
    #[arg(long, value_name = "ADDR")]
    pub tcp: Option<SocketAddr>,
    /// Accept any address in --tcp. Whoever reaches the port can use the volume, unencrypted; for TLS see docs/nbd-tls.md
    #[arg(long)]
    pub allow_insecure: bool,
}

/// What to map, and to which device.
#[derive(Args, Debug)]
pub struct Map {
    /// What every export has.
    #[command(flatten)]
    pub export: Export,
    /// The device (default: any that is free)
    pub device: Option<Device>,
}

/// Which volumes to map.
#[derive(Args, Debug)]
pub struct MapAll {
    /// The file that names them
    #[arg(long, default_value = "/etc/spline/nbdtab", value_name = "FILE", value_parser = path::parser())]
    pub tab: PathBuf,
    /// Link socket of this host's gateway
    #[arg(long, env = "SPLINE_GATEWAY", default_value = GATEWAY_SOCKET, value_name = "PATH", value_parser = path::parser())]
    pub gateway: PathBuf,
    /// Directory of the status files
    #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
    pub runtime_dir: PathBuf,
}

/// What every export has.
#[derive(Args, Debug)]
pub struct Export {
    /// The volume; VOLUME@SNAPSHOT, which is read-only; or file:/abs/path for a file that the gateway may serve
    #[arg(value_parser = crate::flags::value::exported)]
    pub volume: String,
    /// Refuse writes
    #[arg(long)]
    pub read_only: bool,
    /// Allow writes even if another export of this host writes the volume too; only for clients that coordinate their writes, such as
    /// those of a cluster file system
    #[arg(long, conflicts_with = "read_only")]
    pub shared: bool,
    /// Take the volume from another gateway, whose writes are refused from then on, and serve it even if some of its copysets have no
    /// majority
    #[arg(long)]
    pub force: bool,
    /// User as which the export's process runs once it has opened its sockets (default: the current user)
    #[arg(long, value_name = "USER")]
    pub user: Option<String>,
    /// Serve the metrics page of the export's process at this address; port 0 selects a free port, which nbd ls and vhost ls show
    #[arg(long, value_name = "ADDR")]
    pub metrics_listen: Option<SocketAddr>,
    /// Link socket of this host's gateway
    #[arg(long, env = "SPLINE_GATEWAY", default_value = GATEWAY_SOCKET, value_name = "PATH", value_parser = path::parser())]
    pub gateway: PathBuf,
    /// Directory of the status files
    #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
    pub runtime_dir: PathBuf,
}

/// Commands on vhost-user-blk exports.
#[derive(Subcommand, Debug)]
pub enum Vhost {
    /// Start a nebd process that serves a volume to a virtual machine, wait until it is ready, and print the path of its socket. The
    /// arguments for QEMU are printed on standard error
    #[command(
        after_help = "Examples:\n  spline vhost export disk0\n  spline vhost export disk0 --socket /tmp/disk0.vhost --queues 8 --serial root"
    )]
    Export(VhostExport),
    /// Stop the nebd process that serves a volume. Its guest's disk stops answering; the volume is not deleted
    #[command(after_help = "Example:\n  spline vhost rm disk0")]
    Rm {
        /// The volume, as `vhost ls` shows it
        volume: String,
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// List the exports of this host
    #[command(after_help = "Example:\n  spline vhost ls")]
    Ls {
        /// Directory of the status files
        #[arg(long, env = "SPLINE_RUNTIME_DIR", default_value = RUNTIME_DIR, value_name = "DIR", value_parser = path::parser())]
        runtime_dir: PathBuf,
    },
    /// Print the elements that libvirt's domain XML needs for an export
    #[command(after_help = "Example:\n  spline vhost xml disk0 --target vdb")]
    Xml(crate::commands::libvirt::print::Wanted),
}

/// What to export to a virtual machine, and how.
#[derive(Args, Debug)]
pub struct VhostExport {
    /// What every export has.
    #[command(flatten)]
    pub export: Export,
    /// Wait for the volume.
    #[arg(long, conflicts_with_all = ["force", "shared", "read_only"], help = MIGRATE)]
    pub migrate: bool,
    /// Listen on this unix socket (default: one in the runtime directory)
    #[arg(long, value_name = "PATH", value_parser = path::parser())]
    pub socket: Option<PathBuf>,
    /// Number of queues that the guest may use; one for each of its processors is best
    #[arg(long, default_value_t = 4, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub queues: u16,
    /// Number of threads that serve the queues (default: one for each processor, at most 4)
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub threads: Option<u16>,
    /// Serial number that the guest sees, at most 20 characters (default: the volume's name)
    #[arg(long, value_name = "TEXT")]
    pub serial: Option<String>,
}

/// Commands on the cluster.
#[derive(Subcommand, Debug)]
pub enum Cluster {
    /// Show chunkservers and copysets, and whether guests can write
    #[command(
        after_help = "Examples:\n  spline cluster status --copysets\n  spline cluster status --wait 1min\n\nExit status:\n  0  guests can write, even if a replica is missing\n  1  no metadata server answers, or --wait ended before the cluster was healthy\n  2  wrong usage\n  3  guests' writes wait or are refused, or their state is not known yet; lines that begin with ! say why"
    )]
    Status {
        /// Wait until every copyset is healthy, at most for this time, such as 1min or 60 (seconds); then fail, and say what is missing
        #[arg(long, value_name = "DURATION", value_parser = crate::flags::value::seconds)]
        wait: Option<u32>,
        /// List every copyset, not only the first that are not healthy
        #[arg(long)]
        copysets: bool,
    },
    /// Commands on disks.
    #[command(flatten)]
    Disks(crate::commands::cluster::disks::Command),
    /// Commands that close and open the cluster.
    #[command(flatten)]
    Access(crate::commands::cluster::access::Command),
    /// Check all disks: read every block, compare the replicas, and mend what is damaged. The chunkservers also do that all the time, slowly
    #[command(
        after_help = "Examples:\n  spline cluster scrub\n  spline cluster scrub disk0 --rate 50M\n  spline cluster scrub --status\n\nExit status:\n  0  all data is sound, or was mended\n  1  damage remains, or a chunkserver was not checked; or the command failed\n  2  wrong usage"
    )]
    Scrub(Scrub),
    /// Change settings of the cluster, or show them. They have the keys of mds.toml, and win over that file on every metadata server
    #[command(
        after_help = "Examples:\n  spline cluster set                       show all\n  spline cluster set replicas=3 rebuild_after=30min"
    )]
    Set {
        /// What to change, such as replicas=3
        #[arg(value_name = "KEY=VALUE", value_parser = crate::flags::size::setting)]
        settings: Vec<String>,
        /// Also lower the number of replicas, which deletes copies of all data
        #[arg(long, short)]
        yes: bool,
    },
    /// Finish an upgrade: let the cluster use the features of the new build, once all servers and gateways run it. Before this command,
    /// each of them can go back to the old build; afterwards older builds are refused
    #[command(
        after_help = "Example, after the new build is installed on all hosts and all servers and gateways are restarted or reloaded:\n  spline cluster upgrade"
    )]
    Upgrade {
        /// Upgrade even if gateways that no longer exist have not given their volumes back
        #[arg(long)]
        force: bool,
    },
}

/// Commands on the metadata servers.
#[derive(Subcommand, Debug)]
pub enum Mds {
    /// Show the metadata servers: which one leads, and how far the others are
    #[command(
        after_help = "Example:\n  spline mds status\n\nExit status:\n  0  a server leads\n  1  no server answers\n  2  wrong usage\n  3  no server leads"
    )]
    Status,
    /// Remove a metadata server, whether it runs or not. To replace it, start the new one first
    #[command(after_help = "Example:\n  spline mds rm 3")]
    Rm {
        /// The server's id, as `mds status` shows it
        id: u32,
    },
    /// Backups, and what follows a restore.
    #[command(flatten)]
    Backup(crate::commands::mds::backup::BackupCommand),
}

/// What to check, and whether to wait for it.
#[derive(Args, Debug)]
pub struct Scrub {
    /// Check only the data of this volume
    #[arg(conflicts_with = "status", value_parser = crate::flags::value::volume)]
    pub volume: Option<VolumeName>,
    /// Most bytes that each chunkserver reads per second, such as 50M (default: no limit)
    #[arg(long, value_name = "BYTES", conflicts_with = "status", value_parser = rate::parse)]
    pub rate: Option<ByteSize>,
    /// Return at once. The check goes on
    #[arg(long, conflicts_with = "status")]
    pub no_wait: bool,
    /// Show how far the last check has come, or what it has found
    #[arg(long)]
    pub status: bool,
}

/// Commands on a gateway.
#[derive(Subcommand, Debug)]
pub enum Gateway {
    /// Show the gateway's version and the volumes that it serves
    #[command(after_help = "Examples:\n  spline gateway status\n  spline gateway status --json")]
    Status {
        /// Where to ask.
        #[command(flatten)]
        at: GatewayAddress,
    },
    /// Replace the running gateway by a new process, which takes over its volumes. Guests notice only a pause of milliseconds. If the new
    /// process can not serve, the old one keeps running, and the command fails with the reason
    #[command(
        after_help = "Examples:\n  spline gateway upgrade                 start the binary at the path with which the gateway was started\n  spline gateway upgrade --binary /usr/lib/spline-0.2/spline-gateway"
    )]
    Upgrade {
        /// The new binary. It and its directories must belong to root or to the gateway's user (default: the path with which the running
        /// gateway was started)
        #[arg(long, value_name = "PATH", value_parser = path::parser())]
        binary: Option<PathBuf>,
        /// Where to ask.
        #[command(flatten)]
        at: GatewayAddress,
    },
}

/// The address of a gateway's administration service.
#[derive(Args, Debug)]
pub struct GatewayAddress {
    /// Address of the gateway's administration service: its admin_listen, or the path of its admin_socket
    #[arg(
        long,
        env = "SPLINE_GATEWAY_ADMIN",
        value_delimiter = ',',
        default_values = GATEWAY_ADMIN,
        value_name = "HOST:PORT"
    )]
    pub admin: Vec<String>,
}

/// How to run the cluster for trying Spline.
#[derive(Args, Debug)]
pub struct Dev {
    /// Directory of all data, sockets and logs
    #[arg(long, default_value = ".dev", value_name = "DIR", value_parser = path::parser())]
    pub dir: PathBuf,
    /// Write data through NBD, read it back and verify it, report the result, and stop
    #[arg(long)]
    pub check: bool,
    /// Delete the data of earlier runs first, without asking
    #[arg(long)]
    pub fresh: bool,
    /// Number of raft groups of a new cluster. A real cluster has about a hundred for each host, but here three chunkservers in one
    /// process elect all their leaders at the same time
    #[arg(long, default_value_t = 12, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub copysets: u32,
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;
    use spline_process::environment::parse_from;

    #[test]
    fn the_grammar_is_sound() {
        Cli::command().debug_assert();
    }

    fn has_example(command: &clap::Command) {
        for sub in command.get_subcommands() {
            let help = sub.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Example"), "no example: command={}", sub.get_name());
            has_example(sub);
        }
    }

    #[test]
    fn every_help_ends_with_an_example() {
        has_example(&Cli::command());
    }

    #[test]
    fn wrong_usage_is_refused() {
        for line in [
            "spline",
            "spline volume create disk0",
            "spline volume create ../etc 1G",
            "spline volume create disk0 1X",
            "spline volume create disk0 1G --block-size 1024",
            "spline volume create disk0 1G --limit 500",
            "spline volume create disk0 1G --size 2G",
            "spline volume resize disk0",
            "spline volume set disk0",
            "spline host add",
            "spline host add a --role root",
            "spline host renew",
            "spline cluster open --for 0",
            "spline volume set disk0 iops=0",
            "spline volume set file:/srv/a iops=500",
            "spline nbd export disk0 --socket /a --tcp 127.0.0.1:1",
            "spline vhost export disk0 --queues 17",
            "spline vhost export disk0 --queues 0",
            "spline volume create file:/srv/a 1G",
            "spline volume rename disk0 file:/srv/a",
            "spline nbd export file:a.img",
            "spline nbd export disk0 --migrate --force",
            "spline vhost export disk0 --migrate --shared",
            "spline nbd map disk0 --migrate",
            "spline export start disk0 --migrate --read-only",
            "spline export start disk0 --queues 2",
            "spline nbd export disk0 --socket ~root/a",
        ] {
            let error = parse_from::<Cli>(line.split(' ').map(Into::into)).expect_err(line);
            assert_eq!(error.exit_code(), 2, "{line}");
        }
    }

    fn parsed(line: &str) -> Result<Command, clap::Error> {
        parse_from::<Cli>(format!("spline {line}").split(' ').map(Into::into)).map(|cli| cli.command)
    }

    #[test]
    fn words_of_other_tools_are_understood() {
        for (habit, line) in [
            ("volume list", "volume ls"),
            ("volume show a", "volume info a"),
            ("volume delete a", "volume rm a"),
            ("snap remove a@b", "snapshot rm a@b"),
            ("nbd client list", "nbd client ls"),
            ("backup store delete a", "backup store rm a"),
            ("volume create a 1G --block-size 4k", "volume create a 1G --block-size 4096"),
            ("volume set a bandwidth=100MB/s", "volume set a bandwidth=100M"),
        ] {
            assert_eq!(
                format!("{:?}", parsed(habit).expect(habit)),
                format!("{:?}", parsed(line).expect(line))
            );
        }
    }

    #[test]
    fn no_sign_or_unit_is_dropped() {
        for (line, said) in [
            ("volume resize a -1G", "can not shrink"),
            ("volume resize a --size -1G", "can not shrink"),
            ("volume set a iops=+100", "without +"),
            ("volume set a bandwidth=+10M", "without +"),
            ("volume set a bandwidth=100Mb", "not bits"),
            ("cluster scrub --rate 1Gb/s", "not bits"),
            ("cluster set replicas=+1", "without +"),
            ("cluster set rebuild_after=+10min", "without +"),
            ("audit --until +2h", "how long ago"),
            ("audit --since 20260301", "how long ago"),
        ] {
            let error = parsed(line).expect_err(line).to_string();
            assert!(error.contains(said), "{error}");
        }
    }

    #[test]
    fn a_cluster_is_waited_for_as_long_as_is_written() {
        let waits = |limit: &str| {
            let line = ["spline", "cluster", "status", "--wait", limit];
            match parse_from::<Cli>(line.map(Into::into))?.command {
                Command::Cluster(Cluster::Status { wait, .. }) => Ok::<_, clap::Error>(wait),
                other => panic!("another command: {other:?}"),
            }
        };
        for (written, seconds) in [("60", 60), ("60s", 60), ("1min", 60), ("1h30m", 5400), ("0", 0)] {
            assert_eq!(waits(written).expect("reads"), Some(seconds), "{written}");
        }
        for wrong in ["soon", "10M", "1500ms", "-1", "200y", "4294967296"] {
            assert!(waits(wrong).is_err(), "{wrong}");
        }
    }
}
