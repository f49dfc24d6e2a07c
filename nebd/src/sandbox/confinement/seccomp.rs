//! Which system calls are refused, and how.
//!
//! Called by [`confinement`](crate::sandbox::confinement). This is a deny list: it names system
//! calls that nebd never makes. An allow list would have to follow the calls of the C library and
//! the Rust library for memory, threads and time, which change with their versions. An update of a
//! library could then end nebd and take a guest's disk away.
//! - Listed calls return EPERM, and the kernel's log names them (`audit: type=1326`).
//! - Calls newer than these lists return ENOSYS, as on an older kernel. Libraries are prepared for
//!   that, and nothing new is allowed by default. `clone3` returns ENOSYS too, because a filter
//!   cannot see its flags; libraries then use `clone`.
//! - All other calls are allowed. The process is killed only for calls by the numbers of another
//!   architecture.
//!
//! The kernel caches a filter's answer for calls whose arguments the filter does not check, so the
//! length of the list does not slow down IO.

use crate::sys::uring::REGISTER_LEFT;
use anyhow::Context;
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, sock_filter,
};
use std::collections::BTreeMap;
use std::io;

/// The process that is confined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Part {
    /// The one that serves guests.
    Nebd,
    /// Its [`porter`](crate::sandbox::porter).
    Porter,
}

/// Refused to nebd with any arguments, and left to its porter.
const PORTER_ONLY: &[libc::c_long] = &[
    libc::SYS_socket,
    libc::SYS_bind,
    libc::SYS_connect,
    libc::SYS_unlinkat,
    libc::SYS_renameat2,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_unlink,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_rename,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_renameat,
    // renameat, which libc does not define there.
    #[cfg(target_arch = "aarch64")]
    38,
];

/// Commands of fcntl and of ioctl that choose the process to which a descriptor sends signals. libc
/// does not define them all.
const F_SETOWN_EX: u64 = 15;
const FIOSETOWN: u64 = 0x8901;
const SIOCSPGRP: u64 = 0x8902;
/// The bits of a socket's type that are not flags.
const SOCK_TYPE_MASK: u64 = 0xf;

/// Refused with any arguments.
const NEVER: &[libc::c_long] = &[
    // Other programs and processes.
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_process_madvise,
    libc::SYS_process_mrelease,
    libc::SYS_pidfd_open,
    libc::SYS_pidfd_getfd,
    libc::SYS_pidfd_send_signal,
    libc::SYS_kcmp,
    libc::SYS_kill,
    libc::SYS_tkill,
    libc::SYS_rt_sigqueueinfo,
    libc::SYS_rt_tgsigqueueinfo,
    libc::SYS_setpriority,
    libc::SYS_ioprio_set,
    libc::SYS_sched_setaffinity,
    libc::SYS_sched_setattr,
    libc::SYS_sched_setparam,
    libc::SYS_sched_setscheduler,
    // Who we are.
    libc::SYS_setuid,
    libc::SYS_setgid,
    libc::SYS_setreuid,
    libc::SYS_setregid,
    libc::SYS_setresuid,
    libc::SYS_setresgid,
    libc::SYS_setfsuid,
    libc::SYS_setfsgid,
    libc::SYS_setgroups,
    libc::SYS_capset,
    libc::SYS_personality,
    // Namespaces and mounts.
    libc::SYS_unshare,
    libc::SYS_setns,
    libc::SYS_chroot,
    libc::SYS_pivot_root,
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_mount_setattr,
    late::STATMOUNT,
    late::LISTMOUNT,
    late::OPEN_TREE_ATTR,
    // Files: none can be opened any more, with or without Landlock.
    libc::SYS_openat,
    libc::SYS_openat2,
    // File operations that Landlock does not control, or only in later versions.
    libc::SYS_truncate,
    libc::SYS_fchmod,
    libc::SYS_fchmodat,
    late::FCHMODAT2,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setxattr,
    libc::SYS_lsetxattr,
    libc::SYS_fsetxattr,
    libc::SYS_removexattr,
    libc::SYS_lremovexattr,
    libc::SYS_fremovexattr,
    late::SETXATTRAT,
    late::REMOVEXATTRAT,
    late::FILE_SETATTR,
    libc::SYS_utimensat,
    libc::SYS_linkat,
    libc::SYS_symlinkat,
    libc::SYS_mknodat,
    libc::SYS_mkdirat,
    libc::SYS_name_to_handle_at,
    libc::SYS_open_by_handle_at,
    libc::SYS_fanotify_init,
    libc::SYS_fanotify_mark,
    libc::SYS_inotify_init1,
    libc::SYS_quotactl,
    libc::SYS_quotactl_fd,
    // System calls that open much of the kernel.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_io_uring_setup,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_acct,
    libc::SYS_syslog,
    libc::SYS_vhangup,
    libc::SYS_sethostname,
    libc::SYS_setdomainname,
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_adjtimex,
    libc::SYS_clock_adjtime,
    libc::SYS_io_setup,
    libc::SYS_shmget,
    libc::SYS_shmat,
    libc::SYS_shmctl,
    libc::SYS_semget,
    libc::SYS_msgget,
    libc::SYS_mq_open,
    libc::SYS_memfd_secret,
];

/// Older calls that only some architectures have, refused likewise.
#[cfg(target_arch = "x86_64")]
const NEVER_HERE: &[libc::c_long] = &[
    libc::SYS_fork,
    libc::SYS_vfork,
    libc::SYS_open,
    libc::SYS_creat,
    libc::SYS_chmod,
    libc::SYS_chown,
    libc::SYS_lchown,
    libc::SYS_utime,
    libc::SYS_utimes,
    libc::SYS_futimesat,
    libc::SYS_link,
    libc::SYS_symlink,
    libc::SYS_mknod,
    libc::SYS_mkdir,
    libc::SYS_rmdir,
    libc::SYS_inotify_init,
    libc::SYS_iopl,
    libc::SYS_ioperm,
    libc::SYS_modify_ldt,
    libc::SYS_uselib,
    libc::SYS_ustat,
    libc::SYS__sysctl,
];
#[cfg(not(target_arch = "x86_64"))]
const NEVER_HERE: &[libc::c_long] = &[];

/// Numbers of calls that libc does not define on every architecture yet. They are the same on all
/// architectures.
mod late {
    pub(super) const FCHMODAT2: libc::c_long = 452;
    pub(super) const STATMOUNT: libc::c_long = 457;
    pub(super) const LISTMOUNT: libc::c_long = 458;
    pub(super) const SETXATTRAT: libc::c_long = 463;
    pub(super) const REMOVEXATTRAT: libc::c_long = 466;
    pub(super) const OPEN_TREE_ATTR: libc::c_long = 467;
    pub(super) const FILE_SETATTR: libc::c_long = 469;
}

/// The newest system call that was considered for these lists: `file_setattr` of Linux 6.17.
const NEWEST: u32 = late::FILE_SETATTR as u32;

/// Confines the calling thread and the threads that it starts, for good. The thread must have
/// renounced new privileges.
///
/// # Errors
/// If the kernel has no seccomp, or seccompiler does not support this architecture.
pub(crate) fn install(part: Part) -> anyhow::Result<()> {
    // Not logged, because libraries try new calls regularly, `clone3` for each thread.
    load(&unknown(), 0).context("filter of unknown calls")?;
    load(&known(part)?, libc::SECCOMP_FILTER_FLAG_LOG).context("filter of known calls")
}

/// The filter that returns EPERM for calls that nebd never makes.
fn known(part: Part) -> anyhow::Result<BpfProgram> {
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        NEVER.iter().chain(NEVER_HERE).map(|call| (*call, Vec::new())).collect();

    let executable =
        || only_if(2, SeccompCmpOp::MaskedEq(libc::PROT_EXEC as u64), libc::PROT_EXEC as u64);
    let not_unix = || only_if(0, SeccompCmpOp::Ne, libc::AF_UNIX as u64);
    let of_type = |kind: i32| only_if(1, SeccompCmpOp::MaskedEq(SOCK_TYPE_MASK), kind as u64);
    let no_stream =
        || anyhow::Ok(vec![not_unix()?, of_type(libc::SOCK_DGRAM)?, of_type(libc::SOCK_RAW)?]);
    let connects = |at| {
        only_if(at, SeccompCmpOp::MaskedEq(libc::MSG_FASTOPEN as u64), libc::MSG_FASTOPEN as u64)
    };
    let command = |command| only_if(1, SeccompCmpOp::Eq, command);

    let conditional = [
        // A datagram socket sends to any address without connect().
        (libc::SYS_socket, no_stream()?),
        (libc::SYS_socketpair, no_stream()?),
        // So does a TCP socket with this flag, and a listener can be made such a socket again.
        (libc::SYS_sendto, vec![connects(3)?]),
        (libc::SYS_sendmsg, vec![connects(2)?]),
        (libc::SYS_sendmmsg, vec![connects(3)?]),
        // No signals and no limits for other processes of the user: the porter, other nebds.
        (libc::SYS_tgkill, vec![only_if(0, SeccompCmpOp::Ne, std::process::id().into())?]),
        (libc::SYS_prlimit64, vec![only_if(0, SeccompCmpOp::Ne, 0)?]),
        (libc::SYS_fcntl, vec![command(libc::F_SETOWN as u64)?, command(F_SETOWN_EX)?]),
        // The existing rings (`backend/lent_file/uring.rs`) can be enabled and given other files.
        (libc::SYS_io_uring_register, vec![none_of(1, &REGISTER_LEFT)?]),
        // No new code.
        (libc::SYS_mmap, vec![executable()?]),
        (libc::SYS_mprotect, vec![executable()?]),
        (libc::SYS_pkey_mprotect, vec![executable()?]),
        // No characters typed into the terminal that started nebd.
        (
            libc::SYS_ioctl,
            vec![
                only_if(1, SeccompCmpOp::Eq, libc::TIOCSTI)?,
                only_if(1, SeccompCmpOp::Eq, libc::TIOCLINUX)?,
                command(FIOSETOWN)?,
                command(SIOCSPGRP)?,
                // No raw commands to a lent disk, and no reservations.
                only_if(1, SeccompCmpOp::MaskedEq(0xff00), 0x0000)?,
                only_if(1, SeccompCmpOp::MaskedEq(0xff00), 0x2200)?,
                only_if(1, SeccompCmpOp::MaskedEq(0xff00), 0x4e00)?,
                only_if(1, SeccompCmpOp::MaskedEq(0xff00), 0x5300)?,
                only_if(1, SeccompCmpOp::MaskedEq(0xff00), 0x7000)?,
            ],
        ),
    ];
    rules.extend(conditional);

    if part == Part::Nebd {
        rules.extend(PORTER_ONLY.iter().map(|call| (*call, Vec::new())));
        // Threads, not processes.
        rules.insert(
            libc::SYS_clone,
            vec![only_if(0, SeccompCmpOp::MaskedEq(libc::CLONE_THREAD as u64), 0)?],
        );
    }

    let arch = std::env::consts::ARCH.try_into()?;
    let refused = SeccompAction::Errno(libc::EPERM as u32);
    Ok(SeccompFilter::new(rules, SeccompAction::Allow, refused, arch)?.try_into()?)
}

/// A rule for calls whose argument compares like this; only its low 32 bits count.
fn only_if(argument: u8, how: SeccompCmpOp, value: u64) -> anyhow::Result<SeccompRule> {
    let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, how, value)?;
    Ok(SeccompRule::new(vec![condition])?)
}

/// A rule for calls whose argument is none of these values; only its low 32 bits count.
fn none_of(argument: u8, values: &[u8]) -> anyhow::Result<SeccompRule> {
    let differs = |value: &u8| {
        SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Ne, (*value).into())
    };
    Ok(SeccompRule::new(values.iter().map(differs).collect::<Result<_, _>>()?)?)
}

/// The filter that returns ENOSYS for newer calls and for `clone3`. It also covers the x32 calls of
/// x86-64, whose numbers are larger.
fn unknown() -> BpfProgram {
    let op = |code: u32, jt, jf, k| sock_filter { code: code as u16, jt, jf, k };
    let answer = |value| op(libc::BPF_RET | libc::BPF_K, 0, 0, value);
    vec![
        // The number of the call is the first word of seccomp_data.
        op(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, 0),
        op(libc::BPF_JMP | libc::BPF_JGT | libc::BPF_K, 2, 0, NEWEST),
        op(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, 0, libc::SYS_clone3 as u32),
        answer(libc::SECCOMP_RET_ALLOW),
        answer(libc::SECCOMP_RET_ERRNO | libc::ENOSYS as u32),
    ]
}

/// Installs a filter. seccompiler's own function cannot ask the kernel to log refused calls.
fn load(program: &BpfProgram, flags: libc::c_ulong) -> io::Result<()> {
    let length = program.len().try_into().map_err(|_| io::ErrorKind::InvalidInput)?;
    // seccompiler and libc declare the instruction like the kernel does.
    let filter = libc::sock_fprog {
        len: length,
        filter: program.as_ptr().cast::<libc::sock_filter>().cast_mut(),
    };
    // SAFETY: the kernel copies the program, `len` instructions that live until the call returns,
    // and writes nothing.
    let failed = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            flags,
            std::ptr::from_ref(&filter),
        )
    };
    if failed == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
