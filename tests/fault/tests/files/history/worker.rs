//! A process that makes calls on one mount. It is this test program, started again, with a socket
//! to the checker as its input.

use super::call::{Call, ProcessId};
use super::scenario::{Burst, GROUP};
use super::session::Session;
use anyhow::{Context, Result, bail, ensure};
use rustix::fs::Mode;
use spline_fault::workload::RECOVERY_LIMIT;
use spline_files::codec::Codec;
use spline_files::coded;
use std::env;
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// The test that calls [`work`] if [`is_worker`] says so.
const ENTRY: &str = "soak::history::all_results_keep_the_promises_for_long";
const PROCESS_VARIABLE: &str = "SPLINE_HISTORY_PROCESS";
const MOUNT_VARIABLE: &str = "SPLINE_HISTORY_MOUNT";
/// The user and group of the first process. Each has its own.
const FIRST_USER: u32 = 3000;
const UMASK: u32 = 0o002;

coded! {
    /// Each but `Run` is answered with the calls that it has led to.
    #[derive(Copy)]
    pub(super) enum Order {
        Create(burst: Burst) = 1,
        Open = 2,
        Run = 3,
        Stop = 4,
        /// For the burst with that number in the round. Its descriptors stay open.
        Finish(at: u32) = 5,
        CloseAll = 6,
    }
}

/// The checker's side.
pub(super) struct Worker {
    process: ProcessId,
    child: Child,
    socket: UnixStream,
}

impl Worker {
    pub(super) fn start(process: ProcessId, mount: &Path) -> Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(RECOVERY_LIMIT))?;
        let child = Command::new(env::current_exe()?)
            .args(["--exact", ENTRY, "--nocapture"])
            .env(PROCESS_VARIABLE, process.0.to_string())
            .env(MOUNT_VARIABLE, mount)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            .spawn()?;
        Ok(Self { process, child, socket })
    }

    pub(super) fn tell(&mut self, order: Order) -> Result<()> {
        send(&self.socket, &order).with_context(|| self.state())
    }

    pub(super) fn answer(&mut self) -> Result<Vec<Call>> {
        receive(&self.socket).with_context(|| self.state())
    }

    fn state(&mut self) -> String {
        let name = format!("process {} of mount {}", self.process.0, self.process.mount());
        if let Ok(Some(status)) = self.child.try_wait() {
            return format!("{name} has ended: {status}");
        }
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.child.id()));
        let stacks = threads.into_iter().flatten().flatten();
        let stacks = stacks.filter_map(|it| std::fs::read_to_string(it.path().join("stack")).ok());
        format!("{name} does not answer:\n{}", Vec::from_iter(stacks).join("\n"))
    }
}

impl Drop for Worker {
    /// Does not wait, because a call that hangs ends only with its mount.
    fn drop(&mut self) {
        let _ = self.child.kill();
    }
}

pub(crate) fn is_worker() -> bool {
    env::var_os(PROCESS_VARIABLE).is_some()
}

/// The worker's side.
pub(crate) fn work() -> Result<()> {
    let process = ProcessId(env::var(PROCESS_VARIABLE)?.parse()?);
    let mount = PathBuf::from(env::var(MOUNT_VARIABLE)?);
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    become_user(FIRST_USER + process.0)?;

    let mut sessions = Vec::new();
    // It ends with the checker.
    while let Ok(order) = receive::<Order>(&socket) {
        let session = match order {
            Order::CloseAll => {
                sessions.clear();
                send(&socket, &Vec::<Call>::new())?;
                continue;
            }
            Order::Create(burst) => {
                sessions.push(Session::new(burst, process, &mount));
                sessions.last_mut()
            }
            Order::Finish(at) => sessions.get_mut(at as usize),
            Order::Open | Order::Run | Order::Stop => sessions.last_mut(),
        };
        let Some(session) = session else { bail!("no burst for {order:?}") };

        match order {
            Order::Create(_) => session.create_files()?,
            Order::Open => session.open_files()?,
            Order::Run => {
                session.run(&|| rustix::io::ioctl_fionread(&socket) != Ok(0));
                continue;
            }
            Order::Finish(_) => session.finish(),
            Order::Stop | Order::CloseAll => {}
        }
        send(&socket, &session.take_calls())?;
    }
    Ok(())
}

/// The server does not know a user's further groups, so rights through one are the hard case.
fn become_user(id: u32) -> Result<()> {
    let groups = [GROUP];
    // SAFETY: the list has the given length, and the other calls take no pointer.
    let results = unsafe {
        [libc::setgroups(groups.len(), groups.as_ptr()), libc::setgid(id), libc::setuid(id)]
    };
    ensure!(results == [0; 3], "can not become user {id}: {}", io::Error::last_os_error());
    rustix::process::umask(Mode::from_raw_mode(UMASK));
    Ok(())
}

fn send(mut socket: &UnixStream, message: &impl Codec) -> Result<()> {
    let bytes = message.to_bytes();
    Ok(socket.write_all(&[&bytes.len().to_ne_bytes()[..], &bytes[..]].concat())?)
}

fn receive<T: Codec>(mut socket: &UnixStream) -> Result<T> {
    let mut length = [0; size_of::<usize>()];
    socket.read_exact(&mut length)?;
    let mut bytes = vec![0_u8; usize::from_ne_bytes(length)];
    socket.read_exact(&mut bytes)?;
    Ok(T::from_bytes(bytes.into())?)
}
