//! The few system calls that have no safe wrapper elsewhere.

use skep_oci::seccomp::Instruction;
use std::ffi::{CStr, CString};
use std::io::{Error, Result};
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

/// Which side of a fork this is.
pub(crate) enum Fork {
    Child,
    Parent(i32),
}

/// Forks. Must be called only while the process is single-threaded, so that the child can safely
/// run arbitrary code.
pub(crate) fn fork() -> Result<Fork> {
    // SAFETY: the shim has a single thread: no lock can be held by another.
    match unsafe { libc::fork() } {
        -1 => Err(Error::last_os_error()),
        0 => Ok(Fork::Child),
        pid => Ok(Fork::Parent(pid)),
    }
}

/// Returns a child that has exited, without reaping it.
pub(crate) fn peek_exited_child() -> Option<rustix::process::Pid> {
    let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
    // SAFETY: zeroes are a valid `siginfo_t`. Its PID stays zero unless `waitid` finds a child.
    let pid = unsafe {
        let mut info: libc::siginfo_t = std::mem::zeroed();
        libc::waitid(libc::P_ALL, 0, &raw mut info, options);
        info.si_pid()
    };
    rustix::process::Pid::from_raw(pid)
}

/// Exits immediately, without running destructors or exit handlers.
pub(crate) fn exit_now(code: i32) -> ! {
    // SAFETY: _exit has no preconditions and does not return.
    unsafe { libc::_exit(code) }
}

/// Closes every descriptor from `first` on.
pub(crate) fn close_from(first: u32) {
    // SAFETY: nothing in this process owns a descriptor at or above `first`
    // yet: it is called first thing, with only stdio open.
    let ret = unsafe { libc::syscall(libc::SYS_close_range, first, u32::MAX, 0) };
    if ret != 0 {
        // Kernels before 5.9.
        for fd in first..1024 {
            // SAFETY: as above.
            unsafe { libc::close(fd as i32) };
        }
    }
}

/// Moves this process into a new mount namespace.
pub(crate) fn unshare_mounts() -> Result<()> {
    // SAFETY: a new mount namespace shares no memory or descriptors; the
    // process has one thread.
    Ok(unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNS) }?)
}

/// Makes a mount tree read-only, recursively.
pub(crate) fn make_read_only(tree: &OwnedFd) -> Result<()> {
    // The kernel's `struct mount_attr`: attributes to set, to clear, propagation
    // and user namespace. 1 is `MOUNT_ATTR_RDONLY`.
    let attributes: [u64; 4] = [1, 0, 0, 0];
    let fd = std::os::fd::AsRawFd::as_raw_fd(tree);
    let flags = libc::AT_EMPTY_PATH | libc::AT_RECURSIVE;
    // SAFETY: the path and the attributes outlive the call, and the size matches.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            fd,
            c"".as_ptr(),
            flags,
            attributes.as_ptr(),
            size_of_val(&attributes),
        )
    };
    if ret == 0 {
        Ok(())
    } else {
        Err(Error::last_os_error())
    }
}

/// Blocks SIGCHLD and returns a signalfd for it. Also ignores SIGPIPE.
pub(crate) fn sigchld_fd() -> Result<OwnedFd> {
    // SAFETY: the set is initialised by sigemptyset before it is used, and a
    // descriptor that signalfd returns is ours alone.
    unsafe {
        // A container that closes its stdin must not kill the shim.
        libc::signal(libc::SIGPIPE, libc::SIG_IGN);
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigaddset(&mut set, libc::SIGCHLD);
        if libc::sigprocmask(libc::SIG_BLOCK, &set, std::ptr::null_mut()) != 0 {
            return Err(Error::last_os_error());
        }
        match libc::signalfd(-1, &set, libc::SFD_CLOEXEC | libc::SFD_NONBLOCK) {
            -1 => Err(Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd)),
        }
    }
}

/// Resets signal dispositions and the signal mask for a container's process. It would otherwise
/// inherit the ignored SIGPIPE (Rust runtime) and the blocked SIGCHLD (shim).
pub(crate) fn reset_signals() {
    // SAFETY: setting default dispositions and an empty mask is always valid.
    unsafe {
        for signal in 1..=64 {
            if signal != libc::SIGKILL && signal != libc::SIGSTOP {
                libc::signal(signal, libc::SIG_DFL);
            }
        }
        let mut set = std::mem::zeroed();
        libc::sigemptyset(&mut set);
        libc::sigprocmask(libc::SIG_SETMASK, &set, std::ptr::null_mut());
    }
}

/// Sends `signal` to `pid`. Succeeds if the process no longer exists.
pub(crate) fn kill(pid: i32, signal: i32) -> Result<()> {
    // SAFETY: kill takes plain numbers.
    if unsafe { libc::kill(pid, signal) } == 0 {
        return Ok(());
    }
    let error = Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::ESRCH) => Ok(()),
        _ => Err(error),
    }
}

/// Calls `execve`. Returns only on failure.
pub(crate) fn execve(path: &CStr, args: &[CString], env: &[CString]) -> Error {
    let pointers = |list: &[CString]| -> Vec<*const libc::c_char> {
        let terminator = std::iter::once(std::ptr::null());
        list.iter().map(|s| s.as_ptr()).chain(terminator).collect()
    };
    let args = pointers(args);
    let env = pointers(env);
    // SAFETY: both arrays end with a null and outlive the call.
    unsafe { libc::execve(path.as_ptr(), args.as_ptr(), env.as_ptr()) };
    Error::last_os_error()
}

/// Installs a seccomp filter on this process. It cannot be removed.
pub(crate) fn install_filter(program: &[Instruction]) -> Result<()> {
    let length = u16::try_from(program.len()).map_err(Error::other)?;
    let header = libc::sock_fprog {
        len: length,
        filter: program.as_ptr().cast_mut().cast(),
    };
    const SET_MODE_FILTER: libc::c_uint = 1;
    // SAFETY: Instruction has the layout of sock_filter (repr(C), same
    // fields), and the header and the program outlive the call, which copies.
    let ret = unsafe { libc::syscall(libc::SYS_seccomp, SET_MODE_FILTER, 0, &header) };
    if ret == 0 {
        Ok(())
    } else {
        Err(Error::last_os_error())
    }
}

/// Drops to exactly these capabilities, effective and permitted.
pub(crate) fn set_capabilities(bits: u64) -> Result<()> {
    let mut sets = rustix::thread::capabilities(None)?;
    let caps = rustix::thread::CapabilitySet::from_bits_retain(bits);
    sets.effective = caps;
    sets.permitted = caps;
    Ok(rustix::thread::set_capabilities(None, sets)?)
}

/// Returns the major and minor numbers of a device.
pub(crate) fn device_numbers(device: u64) -> (u32, u32) {
    (rustix::fs::major(device), rustix::fs::minor(device))
}

/// Loads a cgroup device program.
///
/// Kernels before 5.11 charge it to root's total locked memory, and the usual `RLIMIT_MEMLOCK` fits
/// only about 16 containers. The limit is therefore lifted during the call.
pub(crate) fn load_device_program(program: &[u64]) -> Result<OwnedFd> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    #[repr(C)]
    #[derive(Default)]
    struct ProgLoadAttr {
        program_type: u32,
        instructions: u32,
        program: u64,
        license: u64,
        log_level: u32,
        log_size: u32,
        log: u64,
        kernel_version: u32,
        flags: u32,
    }
    const BPF_PROG_LOAD: libc::c_int = 5;
    /// BPF_PROG_TYPE_CGROUP_DEVICE.
    const PROG_TYPE: u32 = 15;
    let license = c"Apache-2.0";
    let load = ProgLoadAttr {
        program_type: PROG_TYPE,
        instructions: program.len() as u32,
        program: program.as_ptr() as u64,
        license: license.as_ptr() as u64,
        ..ProgLoadAttr::default()
    };
    let original = getrlimit(Resource::Memlock);
    let lifted = Rlimit {
        current: None,
        maximum: None,
    };
    let _ = setrlimit(Resource::Memlock, lifted);
    // SAFETY: `load` is a prefix of the kernel's struct (the rest is treated as zero), and
    // everything it points to outlives the call. We own the returned descriptor.
    let loaded = unsafe {
        match libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_LOAD,
            &load,
            size_of::<ProgLoadAttr>(),
        ) {
            fd if fd < 0 => Err(Error::last_os_error()),
            fd => Ok(OwnedFd::from_raw_fd(fd as i32)),
        }
    };
    let _ = setrlimit(Resource::Memlock, original);
    loaded
}

/// Loads a device program and attaches it to a v2 cgroup.
pub(crate) fn attach_device_program(cgroup: &OwnedFd, program: &[u64]) -> Result<()> {
    #[repr(C)]
    #[derive(Default)]
    struct ProgAttachAttr {
        target: u32,
        program: u32,
        kind: u32,
        flags: u32,
    }
    const BPF_PROG_ATTACH: libc::c_int = 8;
    /// BPF_CGROUP_DEVICE.
    const ATTACH_TYPE: u32 = 6;
    /// BPF_F_ALLOW_MULTI: programs of ancestor cgroups also run, and all must allow access.
    const ALLOW_MULTI: u32 = 2;
    let loaded = load_device_program(program)?;
    let attach = ProgAttachAttr {
        target: cgroup.as_raw_fd() as u32,
        program: loaded.as_raw_fd() as u32,
        kind: ATTACH_TYPE,
        flags: ALLOW_MULTI,
    };
    // SAFETY: as above; the kernel keeps the program when `loaded` is closed.
    let ret = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_ATTACH,
            &attach,
            size_of::<ProgAttachAttr>(),
        )
    };
    if ret < 0 {
        Err(Error::last_os_error())
    } else {
        Ok(())
    }
}
