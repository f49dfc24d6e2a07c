//! A line between two sites: a TCP proxy with a delay and a rate, which counts bytes and can be
//! cut. It needs neither root nor the kernel's netem.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, mpsc};
use std::thread::{sleep, spawn};
use std::time::{Duration, Instant};

const PIECE_BYTES: usize = 64 << 10;
/// Pieces on their way in one direction: about the largest window of Linux's TCP.
const PIECES_MAX: usize = 96;

/// Its settings and its count.
#[derive(Debug, Default)]
pub struct Line {
    /// In each direction.
    delay: Duration,
    /// Bytes in a second, of each direction of each connection; 0 is no limit.
    rate: AtomicU64,
    is_cut: AtomicBool,
    bytes: AtomicU64,
}

impl Line {
    /// A line with this time for a round trip.
    pub fn new(round_trip: Duration) -> Arc<Self> {
        Arc::new(Self { delay: round_trip / 2, ..Self::default() })
    }

    /// Returns an address that leads to `target` by this line, until the process ends.
    ///
    /// # Errors
    /// If it can not listen.
    pub fn to(self: &Arc<Self>, target: SocketAddr) -> anyhow::Result<SocketAddr> {
        let address = crate::ports::free(1)?[0];
        let (listener, line) = (TcpListener::bind(address)?, Arc::clone(self));
        spawn(move || {
            for client in listener.incoming().flatten().filter(|_| !line.is_cut.load(Relaxed)) {
                let Ok(server) = TcpStream::connect(target) else { continue };
                let ends = [client, server].map(Arc::new);
                for [from, to] in [[&ends[0], &ends[1]], [&ends[1], &ends[0]]] {
                    let (line, from, to) = (Arc::clone(&line), Arc::clone(from), Arc::clone(to));
                    spawn(move || line.carry(&from, &to));
                }
            }
        });
        Ok(address)
    }

    /// Sets the bytes in a second; 0 is no limit.
    pub fn set_rate(&self, bytes: u64) {
        self.rate.store(bytes, Relaxed);
    }

    /// While it is cut, each connection breaks with its next bytes.
    pub fn set_cut(&self, is_cut: bool) {
        self.is_cut.store(is_cut, Relaxed);
    }

    /// What it has carried in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    fn carry(&self, mut from: &TcpStream, mut to: &TcpStream) {
        _ = to.set_nodelay(true);
        let (sent, arriving) = mpsc::sync_channel::<(Instant, Vec<u8>)>(PIECES_MAX);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                for (due, piece) in arriving {
                    sleep(due.saturating_duration_since(Instant::now()));
                    if self.is_cut.load(Relaxed) || to.write_all(&piece).is_err() {
                        break;
                    }
                    self.bytes.fetch_add(piece.len() as u64, Relaxed);
                }
                _ = (from.shutdown(Shutdown::Both), to.shutdown(Shutdown::Both));
            });

            let (mut piece, mut free_at) = (vec![0; PIECE_BYTES], Instant::now());
            while let Ok(count @ 1..) = from.read(&mut piece) {
                let seconds = count as f64 / self.rate.load(Relaxed) as f64;
                free_at = free_at.max(Instant::now() - Duration::from_millis(5))
                    + Duration::try_from_secs_f64(seconds).unwrap_or_default();
                sleep(free_at.saturating_duration_since(Instant::now()));
                if sent.send((Instant::now() + self.delay, piece[..count].into())).is_err() {
                    break;
                }
            }
            drop(sent);
        });
    }
}
