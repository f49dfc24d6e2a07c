use super::*;
use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketType};
use std::io::{ErrorKind, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::process::Command;

/// Runs `inside` in a thread that is confined like the process would be. The other threads stay
/// unconfined.
fn confined<T: Send + 'static>(inside: impl FnOnce(Confinement) -> T + Send + 'static) -> T {
    let thread = std::thread::spawn(move || {
        let confinement = restrict(Part::Nebd, &AllowedDirs::new()).expect("confines");
        inside(confinement)
    });
    thread.join().expect("what is tried inside goes as expected")
}

fn call(number: libc::c_long, arguments: [libc::c_long; 3]) -> Errno {
    let [first, second, third] = arguments;
    // SAFETY: only calls that are refused before they look at their arguments are made.
    let result = unsafe { libc::syscall(number, first, second, third) };
    assert_eq!(result, -1, "call {number} is not refused");
    Errno::from_io_error(&std::io::Error::last_os_error()).expect("an errno")
}

#[test]
fn files_are_out_of_reach() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let file = dir.path().join("file");
    std::fs::write(&file, "x").expect("writes");
    confined(move |_| {
        let denied = |result: std::io::Result<()>| {
            assert_eq!(result.expect_err("denied").kind(), ErrorKind::PermissionDenied);
        };
        denied(std::fs::read("/etc/passwd").map(drop));
        denied(std::fs::read_dir("/").map(drop));
        denied(std::fs::read(&file).map(drop));
        denied(std::fs::File::create(&file).map(drop));
        denied(std::fs::File::create(file.with_extension("new")).map(drop));
        denied(std::fs::remove_file(&file));
        denied(std::fs::rename(&file, file.with_extension("moved")));
        denied(std::fs::hard_link(&file, file.with_extension("linked")));
        denied(std::fs::create_dir(file.with_extension("dir")));
        denied(std::fs::set_permissions(
            &file,
            std::os::unix::fs::PermissionsExt::from_mode(0o777),
        ));
        denied(std::os::unix::fs::lchown(&file, Some(1), None));
    });
}

/// Runs `inside` in a thread that is confined as on a kernel without Landlock.
fn by_seccomp_alone(inside: impl FnOnce() + Send) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            rustix::thread::set_no_new_privs(true).expect("renounces");
            seccomp::install(Part::Nebd).expect("restricts");
            inside();
        });
    });
}

#[test]
fn the_files_of_other_nebds_stay_as_they_are() {
    use rustix::fs::{AtFlags, CWD, RenameFlags, renameat, renameat_with, unlinkat};
    let dir = tempfile::tempdir().expect("temporary directory");
    let [own, other] = ["own.sock", "other.sock"].map(|name| dir.path().join(name));
    let _listeners = [&own, &other].map(|path| UnixListener::bind(path).expect("binds"));
    by_seccomp_alone(|| {
        for refused in
            [std::fs::remove_file(&other), std::fs::rename(&own, &other), std::fs::remove_dir(&dir)]
        {
            assert_eq!(refused.expect_err("refused").kind(), ErrorKind::PermissionDenied);
        }
        assert_eq!(unlinkat(CWD, &other, AtFlags::empty()), Err(Errno::PERM));
        assert_eq!(renameat(CWD, &own, CWD, &other), Err(Errno::PERM));
        assert_eq!(renameat_with(CWD, &own, CWD, &other, RenameFlags::EXCHANGE), Err(Errno::PERM));
        assert_eq!(call(libc::SYS_truncate, [0; 3]), Errno::PERM);
    });
}

#[test]
fn no_other_process_gets_a_signal_or_a_limit() {
    // No process has this number, and no descriptor.
    let none = i32::MAX.into();
    by_seccomp_alone(|| {
        assert_eq!(call(libc::SYS_tkill, [none, 0, 0]), Errno::PERM);
        assert_eq!(call(libc::SYS_tgkill, [none, none, 0]), Errno::PERM);
        assert_eq!(
            call(libc::SYS_tgkill, [std::process::id().into(), none, 0]),
            Errno::SRCH,
            "for abort()"
        );
        assert_eq!(call(libc::SYS_setpriority, [0, none, 0]), Errno::PERM);
        assert_eq!(call(libc::SYS_prlimit64, [none, 0, 0]), Errno::PERM);
        assert_eq!(call(libc::SYS_fcntl, [none, libc::F_SETOWN.into(), none]), Errno::PERM);
    });
}

#[test]
fn no_program_and_no_process_is_started_or_touched() {
    confined(|_| {
        let started = Command::new("/bin/true").spawn().expect_err("refused");
        assert_eq!(started.kind(), ErrorKind::PermissionDenied);
        assert_eq!(call(libc::SYS_execve, [0; 3]), Errno::PERM);
        assert_eq!(call(libc::SYS_ptrace, [libc::PTRACE_TRACEME.into(), 0, 0]), Errno::PERM);
        // A copy of this process, as fork() makes it.
        assert_eq!(call(libc::SYS_clone, [libc::SIGCHLD.into(), 0, 0]), Errno::PERM);
        assert_eq!(call(libc::SYS_kill, [1, 0, 0]), Errno::PERM);
        assert_eq!(call(libc::SYS_setuid, [0; 3]), Errno::PERM);
        assert_eq!(call(libc::SYS_bpf, [0; 3]), Errno::PERM);
        assert_eq!(call(libc::SYS_io_uring_setup, [0; 3]), Errno::PERM);
        // A call newer than the lists.
        assert_eq!(call(100_000, [0; 3]), Errno::NOSYS);
        assert_eq!(call(libc::SYS_clone3, [0; 3]), Errno::NOSYS);
    });
}

#[test]
fn no_socket_is_reached_in_any_way() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = dir.path().join("gateway.sock");
    let _gateway = UnixListener::bind(&path).expect("binds");
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("binds");
    let (port, path) =
        (server.local_addr().expect("bound"), SocketAddrUnix::new(&path).expect("fits"));
    let bound =
        crate::frontend::listener::Listener::tcp("127.0.0.1:0".parse().expect("an address"))
            .expect("binds");
    let unused = crate::sys::socket::unix().expect("creates");

    by_seccomp_alone(|| {
        for family in
            [AddressFamily::UNIX, AddressFamily::INET, AddressFamily::INET6, AddressFamily::NETLINK]
        {
            assert_eq!(
                net::socket(family, SocketType::STREAM, None).err(),
                Some(Errno::PERM),
                "{family:?}"
            );
        }
        for kind in [SocketType::DGRAM, SocketType::RAW] {
            let pair = net::socketpair(AddressFamily::UNIX, kind, net::SocketFlags::CLOEXEC, None);
            assert_eq!(pair.err(), Some(Errno::PERM), "{kind:?}");
        }
        assert_eq!(net::bind(&unused, &path), Err(Errno::PERM));
        assert_eq!(net::connect(&unused, &path), Err(Errno::PERM));
        assert_eq!(
            net::sendto(&unused, b"x", net::SendFlags::empty(), &path),
            Err(Errno::OPNOTSUPP)
        );
        assert_eq!(net::connect(bound.socket(), &port), Err(Errno::PERM));
        let connects = net::SendFlags::from_bits_retain(libc::MSG_FASTOPEN as u32);
        assert_eq!(net::sendto(bound.socket(), b"x", connects, &port), Err(Errno::PERM));
        let sent = net::sendmsg_addr(bound.socket(), &port, &[], &mut Default::default(), connects);
        assert_eq!(sent, Err(Errno::PERM));
        assert_eq!(net::sendmmsg(bound.socket(), &mut [], connects), Err(Errno::PERM));
        bound.open().expect("a socket that is bound is opened");
        assert!(bound.accept().expect("accepts").is_none());
    });
}

#[test]
fn what_serving_takes_still_works() {
    confined(|_| {
        let memory = rustix::fs::memfd_create("guest", rustix::fs::MemfdFlags::ALLOW_SEALING)
            .expect("creates");
        rustix::fs::ftruncate(&memory, 1 << 20).expect("grows");
        rustix::fs::fcntl_add_seals(&memory, rustix::fs::SealFlags::SHRINK).expect("seals");
        let event =
            rustix::event::eventfd(0, rustix::event::EventfdFlags::CLOEXEC).expect("creates");
        let poller = crate::sys::poller::Poller::new().expect("creates");
        poller
            .add(std::os::fd::AsFd::as_fd(&event), 1, rustix::event::epoll::EventFlags::IN)
            .expect("watches");
        rustix::io::write(&event, &1u64.to_ne_bytes()).expect("rings");
        let (mut one, two) = UnixStream::pair().expect("pairs");
        // Threads inherit the confinement.
        let thread = std::thread::spawn(move || {
            assert_eq!(call(libc::SYS_execve, [0; 3]), Errno::PERM);
            assert!(std::fs::read("/etc/passwd").is_err());
            drop(two);
        });
        thread.join().expect("threads start");
        assert!(one.write_all(b"x").is_err(), "the other end is closed");
        // SAFETY: a new mapping, touched only within its length, unmapped once.
        unsafe {
            use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};
            let guest = mmap(
                std::ptr::null_mut(),
                4096,
                ProtFlags::READ | ProtFlags::WRITE,
                MapFlags::SHARED,
                &memory,
                0,
            );
            let guest = guest.expect("maps");
            guest.cast::<u8>().write(1);
            munmap(guest, 4096).expect("unmaps");
            let code = ProtFlags::READ | ProtFlags::EXEC;
            let refused = mmap_anonymous(std::ptr::null_mut(), 4096, code, MapFlags::PRIVATE)
                .expect_err("refused");
            assert_eq!(refused, Errno::PERM);
        }
    });
}

/// These need Landlock, which a container may refuse.
mod landlock_layer {
    use super::*;

    #[test]
    fn both_layers_hold_on_this_kernel() {
        let confinement = confined(|confinement| {
            let status = std::fs::read_to_string("/proc/thread-self/status");
            assert_eq!(status.expect_err("out of reach").kind(), ErrorKind::PermissionDenied);
            assert!(rustix::thread::no_new_privs().expect("answers"));
            confinement
        });
        assert_eq!(confinement, Confinement { user: false, landlock: true, seccomp: true });
        let mut registry = Registry::default();
        confinement.register(&mut registry);
        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &registry).expect("encodes");
        for (by, is) in [("landlock", 1), ("seccomp", 1), ("user", 0)] {
            assert!(
                page.contains(&format!("spline_nebd_confined{{by=\"{by}\"}} {is}\n")),
                "{page}"
            );
        }
    }

    #[test]
    fn each_layer_alone_opens_no_file() {
        let landlock = || {
            assert_ne!(
                shut_files(&AllowedDirs::new()).expect("restricts"),
                RulesetStatus::NotEnforced
            )
        };
        let seccomp = || seccomp::install(Part::Nebd).expect("restricts");
        let layers: [(fn(), Errno); 2] = [(landlock, Errno::ACCESS), (seccomp, Errno::PERM)];
        for (restrict, expected) in layers {
            let thread = std::thread::spawn(move || {
                rustix::thread::set_no_new_privs(true).expect("renounces");
                restrict();
                for refused in
                    [std::fs::read("/etc/passwd").map(drop), std::fs::read_dir("/").map(drop)]
                {
                    let error = refused.expect_err("refused");
                    assert_eq!(Errno::from_io_error(&error), Some(expected));
                }
            });
            thread.join().expect("it is refused");
        }
    }
}
