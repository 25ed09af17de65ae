//! The seccomp filter: a component may use files, memory, threads, time and Unix sockets.
//!
//! All other system calls fail with `ENOSYS`, which programs already handle for older kernels. A
//! component therefore cannot fork, open network sockets, or map memory that escapes its limits.
//! A server may open plain TCP sockets, which landlock restricts.

use std::collections::BTreeMap;

use libc::{self as sys, c_long};
use seccompiler::{
    BpfProgram, SeccompAction,
    SeccompCmpArgLen::{Dword, Qword},
    SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule, TargetArch, apply_filter,
};

type Error = Box<dyn std::error::Error>;

/// Files.
#[rustfmt::skip]
const FILES: &[c_long] = &[
    sys::SYS_read, sys::SYS_write, sys::SYS_close, sys::SYS_fstat, sys::SYS_lseek,
    sys::SYS_pread64, sys::SYS_pwrite64, sys::SYS_readv, sys::SYS_writev, sys::SYS_preadv,
    sys::SYS_pwritev, sys::SYS_preadv2, sys::SYS_pwritev2, sys::SYS_dup, sys::SYS_dup3,
    sys::SYS_flock, sys::SYS_fsync, sys::SYS_fdatasync, sys::SYS_truncate,
    sys::SYS_ftruncate, sys::SYS_fallocate, sys::SYS_getdents64, sys::SYS_getcwd, sys::SYS_chdir,
    sys::SYS_fchdir, sys::SYS_umask, sys::SYS_openat, sys::SYS_openat2, sys::SYS_mkdirat,
    sys::SYS_unlinkat, sys::SYS_renameat2, sys::SYS_linkat, sys::SYS_symlinkat,
    sys::SYS_readlinkat, sys::SYS_faccessat, sys::SYS_faccessat2, sys::SYS_fchmod,
    sys::SYS_fchmodat, sys::SYS_utimensat, sys::SYS_statx, sys::SYS_newfstatat, sys::SYS_statfs,
    sys::SYS_fstatfs, sys::SYS_pipe2, sys::SYS_sendfile, sys::SYS_splice, sys::SYS_copy_file_range,
    sys::SYS_fadvise64, sys::SYS_readahead, sys::SYS_close_range, sys::SYS_inotify_init1,
    sys::SYS_inotify_add_watch, sys::SYS_inotify_rm_watch,
];

/// Memory, threads, signals, the process itself.
#[rustfmt::skip]
const PROCESS: &[c_long] = &[
    sys::SYS_brk, sys::SYS_munmap, sys::SYS_mprotect, sys::SYS_mremap, sys::SYS_madvise,
    sys::SYS_msync, sys::SYS_mincore, sys::SYS_membarrier, sys::SYS_futex, sys::SYS_rseq,
    sys::SYS_set_robust_list, sys::SYS_get_robust_list, sys::SYS_set_tid_address, sys::SYS_gettid,
    sys::SYS_getpid, sys::SYS_getppid, sys::SYS_getpgid, sys::SYS_getsid, sys::SYS_getuid,
    sys::SYS_geteuid, sys::SYS_getgid, sys::SYS_getegid, sys::SYS_getgroups, sys::SYS_getresuid,
    sys::SYS_getresgid, sys::SYS_getrusage, sys::SYS_getrandom, sys::SYS_getcpu, sys::SYS_uname,
    sys::SYS_sysinfo, sys::SYS_times, sys::SYS_capget, sys::SYS_sched_yield,
    sys::SYS_sched_getaffinity, sys::SYS_sched_getparam, sys::SYS_sched_getscheduler,
    sys::SYS_rt_sigaction, sys::SYS_rt_sigprocmask, sys::SYS_rt_sigreturn, sys::SYS_rt_sigpending,
    sys::SYS_rt_sigtimedwait, sys::SYS_rt_sigsuspend, sys::SYS_sigaltstack,
    sys::SYS_restart_syscall, sys::SYS_execve, sys::SYS_exit, sys::SYS_exit_group, sys::SYS_wait4,
    sys::SYS_waitid,
];

/// Time, events, sockets that are open.
#[rustfmt::skip]
const EVENTS: &[c_long] = &[
    sys::SYS_nanosleep, sys::SYS_clock_nanosleep, sys::SYS_clock_gettime, sys::SYS_clock_getres,
    sys::SYS_gettimeofday, sys::SYS_getitimer, sys::SYS_setitimer, sys::SYS_timer_create,
    sys::SYS_timer_settime, sys::SYS_timer_gettime, sys::SYS_timer_getoverrun,
    sys::SYS_timer_delete, sys::SYS_timerfd_create, sys::SYS_timerfd_settime,
    sys::SYS_timerfd_gettime, sys::SYS_eventfd2, sys::SYS_signalfd4, sys::SYS_epoll_create1,
    sys::SYS_epoll_ctl, sys::SYS_epoll_pwait, sys::SYS_epoll_pwait2, sys::SYS_ppoll,
    sys::SYS_pselect6, sys::SYS_connect, sys::SYS_accept, sys::SYS_accept4, sys::SYS_bind,
    sys::SYS_listen, sys::SYS_shutdown, sys::SYS_recvfrom, sys::SYS_recvmsg, sys::SYS_recvmmsg,
    sys::SYS_getsockname, sys::SYS_getpeername, sys::SYS_setsockopt, sys::SYS_getsockopt,
];

/// Legacy calls, which newer architectures provide only under other names.
#[cfg(target_arch = "x86_64")]
#[rustfmt::skip]
const OLD: &[c_long] = &[
    sys::SYS_open, sys::SYS_stat, sys::SYS_lstat, sys::SYS_access, sys::SYS_mkdir, sys::SYS_rmdir,
    sys::SYS_unlink, sys::SYS_rename, sys::SYS_renameat, sys::SYS_link, sys::SYS_symlink,
    sys::SYS_readlink, sys::SYS_chmod, sys::SYS_creat, sys::SYS_dup2, sys::SYS_pipe, sys::SYS_poll,
    sys::SYS_select, sys::SYS_epoll_create, sys::SYS_epoll_wait, sys::SYS_eventfd, sys::SYS_time,
    sys::SYS_alarm, sys::SYS_pause, sys::SYS_getpgrp, sys::SYS_getrlimit, sys::SYS_getdents,
    sys::SYS_arch_prctl,
];
/// `renameat` and `getrlimit`, by their numbers in `asm-generic/unistd.h`. ARM64 has both, and its
/// C library renames files with the first, but the crate `libc` names them only for musl.
#[cfg(target_arch = "aarch64")]
const OLD: &[c_long] = &[38, 163];
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const OLD: &[c_long] = &[];

/// Commands that direct a file's signals, and could thereby signal other processes: `F_SETOWN`,
/// `F_SETSIG` and `F_SETOWN_EX`; `FIOSETOWN` and `SIOCSPGRP`.
const SIGNAL_FCNTL: [u64; 3] = [8, 10, 15];
const SIGNAL_IOCTL: [u64; 2] = [0x8901, 0x8902];

/// Installs the filter for this process. Errors: the kernel lacks seccomp.
pub(super) fn confine(may_listen: bool) -> Result<(), Error> {
    Ok(apply_filter(&filter(
        std::process::id().into(),
        may_listen,
    )?)?)
}

fn filter(own: u64, may_listen: bool) -> Result<BpfProgram, Error> {
    let all = [FILES, PROCESS, EVENTS, OLD].concat();
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> =
        all.into_iter().map(|call| (call, Vec::new())).collect();
    rules.extend(conditional(own, may_listen)?);
    let unknown = SeccompAction::Errno(libc::ENOSYS.unsigned_abs());
    let arch = TargetArch::try_from(std::env::consts::ARCH)?;
    let filter = SeccompFilter::new(rules, unknown, SeccompAction::Allow, arch)?;
    Ok(filter.try_into()?)
}

/// Calls that are allowed only with certain arguments. Any matching rule allows the call.
fn conditional(own: u64, may_listen: bool) -> Result<Vec<(i64, Vec<SeccompRule>)>, Error> {
    let rule = |argument, width, operator, value: u64| -> Result<SeccompRule, Error> {
        let condition = SeccompCondition::new(argument, width, operator, value)?;
        Ok(SeccompRule::new(vec![condition])?)
    };
    // The kernel reads only the lower 32 bits of an `int`, so the filter must too.
    let int = |argument, operator, value| rule(argument, Dword, operator, value);
    let masked = |argument, mask, value| {
        let operator = SeccompCmpOp::MaskedEq(mask);
        rule(argument, Qword, operator, value)
    };
    let bits = |bits: i32| u64::from(bits.unsigned_abs());
    let none_of = |refused: &[u64]| -> Result<SeccompRule, Error> {
        let condition = |&value| SeccompCondition::new(1, Dword, SeccompCmpOp::Ne, value);
        let conditions: Result<_, _> = refused.iter().map(condition).collect();
        Ok(SeccompRule::new(conditions?)?)
    };
    let unix = || int(0, SeccompCmpOp::Eq, bits(libc::AF_UNIX));
    let itself = || int(0, SeccompCmpOp::Eq, own);
    let thread = bits(libc::CLONE_THREAD);
    // Shared anonymous memory would not count towards the process's limit.
    let of_a_file = masked(3, bits(libc::MAP_ANONYMOUS), 0)?;
    let private = masked(3, bits(libc::MAP_TYPE), bits(libc::MAP_PRIVATE))?;
    // Clearing the parent-death signal would let it outlive the node.
    let other = int(0, SeccompCmpOp::Ne, bits(libc::PR_SET_PDEATHSIG))?;
    // It may read its limits, but not set them.
    let sets_none = rule(2, Qword, SeccompCmpOp::Eq, 0)?;
    // Landlock ignores other stream protocols, such as MPTCP, and may miss TCP Fast Open.
    let no_fast_open = |flags| masked(flags, bits(libc::MSG_FASTOPEN), 0);
    let mut sockets = vec![unix()?];
    let families = may_listen.then_some([libc::AF_INET, libc::AF_INET6]);
    for family in families.into_iter().flatten() {
        for protocol in [0, libc::IPPROTO_TCP] {
            let kind = SeccompCmpOp::MaskedEq(!bits(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK));
            sockets.push(SeccompRule::new(vec![
                SeccompCondition::new(0, Dword, SeccompCmpOp::Eq, bits(family))?,
                SeccompCondition::new(1, Dword, kind, bits(libc::SOCK_STREAM))?,
                SeccompCondition::new(2, Dword, SeccompCmpOp::Eq, bits(protocol))?,
            ])?);
        }
    }
    Ok(vec![
        (sys::SYS_socket, sockets),
        (sys::SYS_sendto, vec![no_fast_open(3)?]),
        (sys::SYS_sendmsg, vec![no_fast_open(2)?]),
        (sys::SYS_sendmmsg, vec![no_fast_open(3)?]),
        (sys::SYS_socketpair, vec![unix()?]),
        (sys::SYS_clone, vec![masked(0, thread, thread)?]),
        (sys::SYS_mmap, vec![of_a_file, private]),
        (sys::SYS_kill, vec![itself()?]),
        (sys::SYS_tgkill, vec![itself()?]),
        // musl's `raise` and `abort`. The filter knows only the id of the first thread.
        (sys::SYS_tkill, vec![itself()?]),
        (sys::SYS_prlimit64, vec![sets_none]),
        (sys::SYS_prctl, vec![other]),
        (sys::SYS_fcntl, vec![none_of(&SIGNAL_FCNTL)?]),
        (sys::SYS_ioctl, vec![none_of(&SIGNAL_IOCTL)?]),
    ])
}
