//! Cuts a server off from the network, in both directions. As with a failed switch, no connection
//! ends: its data just does not arrive until the network is repaired.
//!
//! Called by [`crate::cluster`], which puts a proxy in front of each server of a group. Must not
//! know: what the bytes mean.

use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use spline_types::lock::Mutex;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Condvar};

/// Bytes that are forwarded at once.
const PIECE_BYTES: usize = 64 << 10;

/// A server that is cut off.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct IsolatedServer {
    /// The address behind its proxy.
    pub listen: SocketAddr,
    /// Its process id, by which its connections to the others are told apart.
    pub process: u32,
}

/// Controls the proxies of a group.
#[derive(Debug, Default)]
pub(crate) struct Partition {
    isolated: Mutex<Option<IsolatedServer>>,
    changed: Condvar,
}

impl Partition {
    /// Starts a proxy for `target`, and returns its address. It runs until the test process ends.
    ///
    /// # Errors
    /// Those of the system.
    pub(crate) fn proxy(self: &Arc<Self>, target: SocketAddr) -> std::io::Result<SocketAddr> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let (address, partition) = (listener.local_addr()?, Arc::clone(self));
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let (Ok(source), Ok(server)) = (client.peer_addr(), TcpStream::connect(target))
                else {
                    continue;
                };
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                    let partition = Arc::clone(&partition);
                    let is_cut = move |isolated: IsolatedServer| {
                        isolated.listen == target
                            || has_connection(isolated.process, source, address)
                    };
                    std::thread::spawn(move || partition.pump(&from, &to, is_cut));
                }
            }
        });
        Ok(address)
    }

    /// Cuts a server off, or repairs the network.
    pub(crate) fn set(&self, isolated: Option<IsolatedServer>) {
        *self.isolated.lock() = isolated;
        self.changed.notify_all();
    }

    fn pump(
        &self,
        mut from: &TcpStream,
        mut to: &TcpStream,
        is_cut: impl Fn(IsolatedServer) -> bool,
    ) {
        let _ = to.set_nodelay(true);
        let mut piece = vec![0; PIECE_BYTES];
        while let Ok(count @ 1..) = from.read(&mut piece) {
            let isolated = *self.isolated.lock();
            if isolated.is_some_and(&is_cut) {
                drop(self.changed.wait_while(self.isolated.lock(), |now| *now == isolated));
            }
            if to.write_all(&piece[..count]).is_err() {
                break;
            }
        }
        let _ = (to.shutdown(Shutdown::Write), from.shutdown(Shutdown::Read));
    }
}

/// Whether the connection from `source` to `proxy` was made by this child process.
fn has_connection(process: u32, source: SocketAddr, proxy: SocketAddr) -> bool {
    let find = || {
        let owner =
            pidfd_open(Pid::from_raw(process.try_into().ok()?)?, PidfdFlags::empty()).ok()?;
        std::fs::read_dir(format!("/proc/{process}/fd")).ok()?.flatten().find_map(|entry| {
            std::fs::read_link(entry.path()).ok()?.to_str()?.strip_prefix("socket:")?;
            let number = entry.file_name().to_str()?.parse().ok()?;
            let socket =
                TcpStream::from(pidfd_getfd(&owner, number, PidfdGetfdFlags::empty()).ok()?);
            (socket.local_addr().ok()? == source && socket.peer_addr().ok()? == proxy).then_some(())
        })
    };
    find().is_some()
}
