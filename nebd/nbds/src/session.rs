//! One client from its first byte to its last, and the journal's lines about it.
//!
//! Called by `main`. Must not know: the bytes of NBD and TLS.

use crate::access::Access;
use crate::deadline_socket::DeadlineSocket;
use crate::rights::Rights;
use crate::{options, relay, tls};
use rustix::net::sockopt;
use spline_process::config::path;
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Silence after which the kernel checks that the client's host is alive. Otherwise a dead host
/// would keep its places for ever.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// Time between two checks.
const KEEPALIVE_EVERY: Duration = Duration::from_secs(10);
/// Unanswered checks after which the client counts as gone.
const KEEPALIVE_PROBES: u32 = 6;

/// What the process of a client needs to know.
#[derive(clap::Args, Debug)]
pub struct Settings {
    /// The file that says which client may use which volumes
    #[arg(
        long,
        default_value = "/etc/spline/nbd-access.toml",
        value_name = "FILE",
        value_parser = path::parser()
    )]
    access: PathBuf,
    /// This server's key and certificate, from `spline nbd client add` or `spline nbd certify`
    #[arg(
        long,
        default_value = "/etc/spline/nbd/server.pem",
        value_name = "FILE",
        value_parser = path::parser()
    )]
    certificate: PathBuf,
    /// Directory of the exports' status files
    #[arg(
        long,
        env = "SPLINE_RUNTIME_DIR",
        default_value = "/run/spline",
        value_name = "DIR",
        value_parser = path::parser()
    )]
    runtime_dir: PathBuf,
    /// Seconds in which a client must have shown its certificate and chosen an export
    #[arg(
        long,
        default_value_t = 10,
        value_name = "SECONDS",
        value_parser = clap::value_parser!(u64).range(1..=3600)
    )]
    handshake_seconds: u64,
}

impl Settings {
    /// Checks that clients could be served now.
    ///
    /// # Errors
    /// Names the file that can not be used.
    pub fn check(&self) -> anyhow::Result<()> {
        tls::config(&self.certificate)?;
        Access::load(&self.access).map(drop)
    }

    /// Gives these settings to another process.
    pub fn pass_to(&self, command: &mut Command) {
        let Self { access, certificate, runtime_dir, handshake_seconds } = self;
        command.arg("--access").arg(access).arg("--certificate").arg(certificate);
        command
            .arg("--runtime-dir")
            .arg(runtime_dir)
            .arg(format!("--handshake-seconds={handshake_seconds}"));
    }
}

/// Serves a client until it leaves or is cut.
///
/// # Errors
/// If the server has no usable certificate. What a client does wrong is only logged.
pub fn serve(socket: TcpStream, settings: &Settings) -> anyhow::Result<()> {
    let deadline = Instant::now() + Duration::from_secs(settings.handshake_seconds);
    // A client that has reset its connection already has no address.
    let Ok(mut address) = socket.peer_addr() else { return Ok(()) };
    address.set_ip(address.ip().to_canonical());
    tune(&socket)?;
    let config = tls::config(&settings.certificate)?;
    let known = tls::accept(DeadlineSocket::new(socket, deadline)?, config)
        .and_then(|(stream, certificate)| Ok((stream, Rights::of(certificate, &settings.access)?)));
    match known {
        Ok((stream, rights)) => {
            let _span = tracing::error_span!("nbd", client = %rights.client(), %address).entered();
            if let Err(error) = serve_known(stream, rights, settings) {
                tracing::warn!("client is cut: {error:#}");
            }
        }
        Err(error) => tracing::warn!(%address, "client is refused: {error:#}"),
    }
    Ok(())
}

fn serve_known(
    mut client: tls::Client,
    mut rights: Rights,
    settings: &Settings,
) -> anyhow::Result<()> {
    let Some(chosen) = options::negotiate(&mut client, &mut rights, &settings.runtime_dir)? else {
        client.close();
        tracing::info!("client has left without choosing an export");
        return Ok(());
    };
    let volume = chosen.volume.clone();
    tracing::info!(%volume, right = %chosen.right, "client is served");
    spline_process::allocator::keep_freed();
    let relay::Traffic { received, sent } = relay::run(client, chosen, rights)?;
    tracing::info!(%volume, received_bytes = received, sent_bytes = sent, "connection has ended");
    Ok(())
}

fn tune(socket: &TcpStream) -> std::io::Result<()> {
    sockopt::set_tcp_keepidle(socket, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(socket, KEEPALIVE_EVERY)?;
    sockopt::set_tcp_keepcnt(socket, KEEPALIVE_PROBES)?;
    sockopt::set_socket_keepalive(socket, true)?;
    socket.set_nodelay(true)
}
