//! Entry point of the binary when it runs as a shim or as a container's init. Runs before any
//! thread is created.

use super::client::PASSED_MAX;
use super::create::{self, Bundle};
use super::error_pipe;
use super::kernel::{self, Fork};
use super::monitor::Monitor;
use super::record::ExitRecord;
use super::session::Session;
use super::wire::{Answer, Failure, LAUNCH_BYTES_MAX, Launch, Started, WAITING_MAX};
use super::{binds, cgroup, files, init, rootfs};
use rustix::mount::MountPropagationFlags;
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::Path;

/// File name of the init in a container. The binary runs as init when called by this name.
pub(crate) const INIT_NAME: &str = "docker-init";

/// Path of the running executable. It works even after the file was replaced or deleted.
const OWN_BINARY: &str = "/proc/self/exe";

/// Makes the shim the OOM killer's last choice, because it must outlive its container.
const OOM_SCORE: &str = "-999";

/// Runs the shim. `args` is the full argument vector.
///
/// The launch is read from fd 0 with `recvmsg`, because its first byte may carry the connections of
/// clients that attached before the start ([`super::wire::Launch::waiting`]).
pub(crate) fn main(args: &[OsString]) -> ! {
    let called = args.first().and_then(|path| Path::new(path).file_name());
    if called == Some(OsStr::new(INIT_NAME)) {
        let rest = args.get(1..).unwrap_or_default();
        init::run(rest.strip_prefix(&[OsString::from("--")]).unwrap_or(rest));
    }
    files::restore();
    // Fork and let the parent exit. The agent waits only for the parent and never has to reap the
    // shim.
    match kernel::fork() {
        Ok(Fork::Child) => {}
        Ok(Fork::Parent(_)) => kernel::exit_now(0),
        Err(_) => kernel::exit_now(1),
    }
    kernel::close_from(3);
    // Otherwise the process is named `exe`, after `/proc/self/exe`.
    let _ = rustix::thread::set_name(c"skep-shim");
    super::home::enter();
    let _ = rustix::process::setsid();
    let _ = std::env::set_current_dir("/");
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    let Some((launch, mut connections)) = read_launch() else {
        kernel::exit_now(1);
    };
    if super::monitor::alive(&launch.run_dir, &launch.id) {
        let error = format!("container {} is already running", launch.id);
        answer(&Answer::Failed(failure("shim", error)));
        kernel::exit_now(0);
    }
    match begin(&launch) {
        Ok((mut monitor, started)) => {
            let waiting = launch.waiting.len().min(WAITING_MAX).min(connections.len());
            // The remaining sockets are only held open for the agent.
            std::mem::forget(connections.split_off(waiting));
            monitor.attach_waiting(&launch.waiting, connections);
            answer(&Answer::Started(started));
            drop(launch);
            monitor.run()
        }
        Err(failure) => {
            clean_up(&launch);
            answer(&Answer::Failed(failure));
            kernel::exit_now(0)
        }
    }
}

/// Reads the launch and its descriptors: first the waiting clients' connections, then the sockets
/// to hold open.
fn read_launch() -> Option<(Launch, Vec<OwnedFd>)> {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let mut bytes = Vec::new();
    let mut connections = Vec::new();
    let mut buffer = [0; 8 * 1024];
    let mut space = [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_MAX))];
    loop {
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let pieces = &mut [std::io::IoSliceMut::new(&mut buffer)];
        let stdin = rustix::stdio::stdin();
        let message = recvmsg(stdin, pieces, &mut ancillary, RecvFlags::CMSG_CLOEXEC).ok()?;
        for part in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = part {
                connections.extend(fds);
            }
        }
        if message.bytes == 0 {
            break;
        }
        bytes.extend(buffer.iter().take(message.bytes));
        if bytes.len() > LAUNCH_BYTES_MAX {
            return None;
        }
    }
    Some((postcard::from_bytes(&bytes).ok()?, connections))
}

/// Sends the response to the launch, then redirects fd 0 to /dev/null, because the agent reads
/// until EOF.
fn answer(answer: &Answer) {
    let bytes = postcard::to_allocvec(answer).unwrap_or_default();
    if let Ok(socket) = rustix::io::dup(rustix::stdio::stdin()) {
        let mut socket = std::fs::File::from(socket);
        let _ = socket.write_all(&bytes);
    }
    if let Ok(null) = std::fs::File::open("/dev/null") {
        let _ = rustix::stdio::dup2_stdin(&null);
    }
}

fn failure(what: &str, error: impl std::fmt::Display) -> Failure {
    Failure {
        exit_code: 128,
        message: format!("{what}: {error}"),
    }
}

/// Returns a detached bind mount of this binary. Returns `None` if an upgrade has unlinked it,
/// because the kernel cannot bind-mount a deleted file.
fn own_binary() -> std::io::Result<Option<OwnedFd>> {
    use rustix::mount::OpenTreeFlags;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    match rustix::mount::open_tree(rustix::fs::CWD, OWN_BINARY, flags) {
        Err(rustix::io::Errno::NOENT) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Bind-mounts the init binary at `at`. If `binary` is `None`, mounts a copy in the task directory,
/// because the run directory may be `noexec`.
fn place_init(binary: Option<&OwnedFd>, launch: &Launch, at: &Path) -> std::io::Result<()> {
    std::fs::File::create(at)?;
    let Some(binary) = binary else {
        let copy = launch.task_dir.join("init");
        std::fs::copy(OWN_BINARY, &copy)?;
        return Ok(rustix::mount::mount_bind(&copy, at)?);
    };
    let empty = rustix::mount::MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(rustix::mount::move_mount(
        binary,
        "",
        rustix::fs::CWD,
        at,
        empty,
    )?)
}

/// Creates and starts the container. After a failure none of its processes run.
fn begin(launch: &Launch) -> Result<(Monitor, Started), Failure> {
    let bundle = Bundle::of(launch);
    let late = binds::take_late(&launch.inputs).map_err(|e| failure("bind mounts", e))?;
    let prepare = || -> std::io::Result<OwnedFd> {
        std::fs::create_dir_all(&bundle.0)?;
        let init = launch.inputs.create.host.init == Some(true);
        // This must happen in the mount namespace that contains the binary.
        let binary = init.then(own_binary).transpose()?;
        // Use a slave mount namespace: host mounts propagate in, ours do not propagate out.
        kernel::own_mounts()?;
        let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", flags)?;
        if let Some(binary) = binary {
            place_init(binary.as_ref(), launch, &bundle.init())?;
        }
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        super::monitor::bind(&launch.run_dir, &launch.id)
    };
    let listener = prepare().map_err(|e| failure("shim", e))?;
    ExitRecord::remove(&launch.task_dir).map_err(|e| failure("exit record", e))?;
    create::mount_root(launch)?;
    let children = kernel::watch_children().map_err(|e| failure("shim", e))?;
    let config = &launch.inputs.create.config;
    let (mut session, ends) = Session::open(config.tty, config.open_stdin, &bundle.console())
        .map_err(|e| failure("stdio", e))?;
    let (mut pending, verdict) = error_pipe::pipe().map_err(|e| failure("shim", e))?;
    match kernel::fork().map_err(|e| failure("shim", e))? {
        Fork::Child => {
            drop(pending);
            create::make(launch, &late, ends, &verdict)
        }
        Fork::Parent(_) => {
            drop(verdict);
            drop(ends);
            drop(late);
        }
    }
    let mut started = pending
        .read()
        .unwrap_or_else(|| Err(failure("shim", "no verdict")))?;
    started.started = super::monitor::wall();
    let size = &launch.inputs.create.host.console_size;
    session
        .take_terminal()
        .map_err(|e| failure("terminal", e))?;
    session.give_terminal(started.pid);
    if let [height, width] = size.as_slice() {
        session.resize(
            u16::try_from(*height).unwrap_or(0),
            u16::try_from(*width).unwrap_or(0),
        );
    }
    let monitor = Monitor::new(launch, &started, session, listener, children);
    Ok((monitor, started))
}

/// Cleans up after a failed start.
fn clean_up(launch: &Launch) {
    let bundle = Bundle::of(launch);
    let _ = cgroup::sweep(&launch.inputs.cgroup_path);
    rootfs::unmount(&bundle.root());
    rootfs::unmount(&bundle.init());
    bundle.remove();
    let _ = std::fs::remove_file(launch.run_dir.join(format!("{}.sock", launch.id)));
}

/// Removes the bundle and socket that a killed shim left in the run directory, which would block
/// the container's next start. The shim's mounts vanished with its namespace.
pub(crate) fn forget(run_dir: &Path, id: &str) {
    Bundle(run_dir.join(id)).remove();
    let _ = std::fs::remove_file(run_dir.join(format!("{id}.sock")));
}
