//! Docker's default seccomp profile: the syscalls allowed in every container, and those that each
//! capability adds. Other syscalls fail with EPERM.
//!
//! It follows `seccomp/default.json` of moby/profiles as of December 2026, except for `socketcall`.

use super::{ALLOW, CompareOp, Condition, ENOSYS, EPERM, ERRNO, Profile, Rule};
use crate::capabilities::Capabilities;

/// Syscalls that are always allowed, with any arguments.
const ALWAYS_ALLOWED: &str = "accept accept4 access adjtimex alarm arch_prctl arm_fadvise64_64 \
arm_sync_file_range bind breakpoint brk cacheflush cachestat capget capset chdir chmod chown \
chown32 clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime \
clock_gettime64 clock_nanosleep clock_nanosleep_time64 close close_range connect copy_file_range \
creat dup dup2 dup3 epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait epoll_pwait2 \
epoll_wait epoll_wait_old eventfd eventfd2 execve execveat exit exit_group faccessat faccessat2 \
fadvise64 fadvise64_64 fallocate fanotify_mark fchdir fchmod fchmodat fchmodat2 fchown fchown32 \
fchownat fcntl fcntl64 fdatasync fgetxattr flistxattr flock fork fremovexattr fsetxattr fstat \
fstat64 fstatat64 fstatfs fstatfs64 fsync ftruncate ftruncate64 futex futex_requeue futex_time64 \
futex_wait futex_waitv futex_wake futimesat get_robust_list get_thread_area getcpu getcwd getdents \
getdents64 getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 getitimer \
getpeername getpgid getpgrp getpid getppid getpriority getrandom getresgid getresgid32 getresuid \
getresuid32 getrlimit getrusage getsid getsockname getsockopt gettid gettimeofday getuid getuid32 \
getxattr getxattrat inotify_add_watch inotify_init inotify_init1 inotify_rm_watch io_cancel \
io_destroy io_getevents io_pgetevents io_pgetevents_time64 io_setup io_submit ioctl ioprio_get \
ioprio_set ipc kill landlock_add_rule landlock_create_ruleset landlock_restrict_self lchown \
lchown32 lgetxattr link linkat listen listmount listxattr listxattrat llistxattr lremovexattr \
lseek lsetxattr lstat lstat64 madvise map_shadow_stack membarrier memfd_create memfd_secret \
mincore mkdir mkdirat mknod mknodat mlock mlock2 mlockall mmap mmap2 modify_ldt mprotect \
mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64 mq_timedsend \
mq_timedsend_time64 mq_unlink mremap mseal msgctl msgget msgrcv msgsnd msync munlock munlockall \
munmap name_to_handle_at nanosleep newfstatat _llseek _newselect open openat openat2 pause \
pidfd_open pidfd_send_signal pipe pipe2 pkey_alloc pkey_free pkey_mprotect poll ppoll ppoll_time64 \
prctl pread64 preadv preadv2 prlimit64 process_mrelease process_vm_readv process_vm_writev \
pselect6 pselect6_time64 ptrace pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv \
recv recvfrom recvmmsg recvmmsg_time64 recvmsg remap_file_pages removexattr removexattrat rename \
renameat renameat2 restart_syscall rmdir rseq rt_sigaction rt_sigpending rt_sigprocmask \
rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait rt_sigtimedwait_time64 \
rt_tgsigqueueinfo sched_get_priority_max sched_get_priority_min sched_getaffinity sched_getattr \
sched_getparam sched_getscheduler sched_rr_get_interval sched_rr_get_interval_time64 \
sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield seccomp select \
semctl semget semop semtimedop semtimedop_time64 send sendfile sendfile64 sendmmsg sendmsg sendto \
set_robust_list set_thread_area set_tid_address set_tls setfsgid setfsgid32 setfsuid setfsuid32 \
setgid setgid32 setgroups setgroups32 setitimer setpgid setpriority setregid setregid32 setresgid \
setresgid32 setresuid setresuid32 setreuid setreuid32 setrlimit setsid setsockopt setuid setuid32 \
setxattr setxattrat shmat shmctl shmdt shmget shutdown sigaltstack signalfd signalfd4 sigprocmask \
sigreturn splice stat stat64 statfs statfs64 statmount statx symlink symlinkat sync \
sync_file_range sync_file_range2 syncfs sysinfo tee tgkill time timer_create timer_delete \
timer_getoverrun timer_gettime timer_gettime64 timer_settime timer_settime64 timerfd_create \
timerfd_gettime timerfd_gettime64 timerfd_settime timerfd_settime64 times tkill truncate \
truncate64 ugetrlimit umask uname unlink unlinkat uretprobe utime utimensat utimensat_time64 \
utimes vfork vmsplice wait4 waitid waitpid write writev";

/// Syscalls that are allowed if the process has the capability.
const BY_CAPABILITY: [(&str, &str); 14] = [
    ("DAC_READ_SEARCH", "open_by_handle_at"),
    (
        "SYS_ADMIN",
        "bpf clone clone3 fanotify_init fsconfig fsmount fsopen fspick lookup_dcookie \
         lsm_get_self_attr lsm_list_modules lsm_set_self_attr mount mount_setattr move_mount \
         open_tree perf_event_open quotactl quotactl_fd setdomainname sethostname setns syslog \
         umount umount2 unshare",
    ),
    ("SYS_BOOT", "reboot"),
    ("SYS_CHROOT", "chroot"),
    ("SYS_MODULE", "delete_module finit_module init_module"),
    ("SYS_PACCT", "acct"),
    ("SYS_PTRACE", "kcmp pidfd_getfd process_madvise"),
    ("SYS_RAWIO", "ioperm iopl"),
    (
        "SYS_TIME",
        "clock_settime clock_settime64 settimeofday stime",
    ),
    ("SYS_TTY_CONFIG", "vhangup"),
    (
        "SYS_NICE",
        "get_mempolicy mbind set_mempolicy set_mempolicy_home_node",
    ),
    ("SYSLOG", "syslog"),
    ("BPF", "bpf"),
    ("PERFMON", "perf_event_open"),
];

/// CLONE_NEWNS, NEWCGROUP, NEWUTS, NEWIPC, NEWUSER, NEWPID and NEWNET.
const NEW_NAMESPACES: u64 = 0x7e02_0000;

/// The allowed address families of `socket`. Left out are `AF_ALG` (38), through which containers
/// have written to the host's page cache, `AF_VSOCK` (40), which reaches a hypervisor, the families
/// that Linux has dropped, such as `AF_AX25` (3), and all after `AF_MCTP` (45).
const SOCKET_FAMILIES: [u64; 32] = [
    0, 1, 2, 7, 8, 9, 10, 13, 14, 15, 16, 17, 18, 21, 22, 24, 26, 27, 28, 29, 30, 31, 32, 33, 35,
    36, 39, 41, 42, 43, 44, 45,
];

/// `AF_UNIX` and `AF_TIPC`. For another family, `socketpair` would only load its module, and fail.
const SOCKETPAIR_FAMILIES: [u64; 2] = [1, 30];

/// The operations of `socketcall` that create sockets: `SYS_SOCKET` and `SYS_SOCKETPAIR`.
const SOCKETCALL_CREATORS: [u64; 2] = [1, 8];

/// The allowed `personality` values: `PER_LINUX`, `PER_LINUX32`, each of those with `UNAME26`, and
/// the query value.
const PERSONALITIES: [u64; 5] = [0x0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];

/// Returns the default profile for a process that has `capabilities`.
pub(super) fn profile(capabilities: Capabilities) -> Profile {
    let has = |name: &str| Capabilities::parse(name).is_ok_and(|c| capabilities.contains(c));
    let mut rules = vec![rule(ALWAYS_ALLOWED, ALLOW, None)];
    for (capability, names) in BY_CAPABILITY {
        if has(capability) {
            rules.push(rule(names, ALLOW, None));
        }
    }
    for (name, values) in [
        ("socket", &SOCKET_FAMILIES[..]),
        ("socketpair", &SOCKETPAIR_FAMILIES[..]),
        ("personality", &PERSONALITIES[..]),
    ] {
        for value in values {
            rules.push(rule(name, ALLOW, Some((CompareOp::Equal, *value))));
        }
    }
    // Every process on x86 can reach `socketcall`, which takes the family from memory. Docker leaves
    // that family to AppArmor or SELinux, and skep uses neither. The kernel reads only the lower
    // half of the operation.
    for operation in SOCKETCALL_CREATORS {
        let is_operation = Some((CompareOp::Masked(u32::MAX.into()), operation));
        rules.push(rule("socketcall", ERRNO | ENOSYS, is_operation));
    }
    rules.push(rule("socketcall", ALLOW, None));
    if !has("SYS_ADMIN") {
        let masked = Some((CompareOp::Masked(NEW_NAMESPACES), 0));
        rules.push(rule("clone", ALLOW, masked));
        // A filter cannot inspect `clone3`'s flags, which are passed in memory. ENOSYS makes C
        // libraries fall back to `clone`.
        rules.push(rule("clone3", ERRNO | ENOSYS, None));
    }
    Profile {
        default: ERRNO | EPERM,
        rules,
    }
}

fn rule(names: &str, action: u32, first_argument: Option<(CompareOp, u64)>) -> Rule {
    let condition = |(op, value)| Condition {
        argument: 0,
        op,
        value,
    };
    Rule {
        syscalls: names.split_whitespace().map(str::to_owned).collect(),
        action,
        conditions: first_argument.map(condition).into_iter().collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::seccomp::{Arch, syscalls};

    /// Syscall names that may be absent from skep's tables, because they belong to other
    /// architectures or to no kernel.
    const FOREIGN_SYSCALLS: [&str; 4] = ["epoll_ctl_old", "epoll_wait_old", "umount", "stime"];

    #[test]
    fn every_listed_syscall_exists_on_some_architecture() {
        let known: Vec<&str> = [Arch::X86_64, Arch::X86, Arch::Aarch64, Arch::Arm]
            .into_iter()
            .flat_map(|arch| syscalls(arch).map(|(name, _)| name))
            .collect();
        let by_capability = BY_CAPABILITY
            .iter()
            .flat_map(|(_, names)| names.split_whitespace());
        for name in ALWAYS_ALLOWED.split_whitespace().chain(by_capability) {
            assert!(
                known.contains(&name) || FOREIGN_SYSCALLS.contains(&name),
                "{name}"
            );
        }
    }
}
