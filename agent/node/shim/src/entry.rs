//! Entry point of the binary when it runs as a shim or as a container's init. Runs before any
//! thread is created.

use crate::create::{self, Bundle, bind_mounts, error_pipe};
use crate::exit_record::ExitRecord;
use crate::protocol::{
    EARLY_CLIENTS_MAX, LAUNCH_BYTES_MAX, LaunchSpec, PASSED_FDS_MAX, Response, StartFailure,
    StartInfo,
};
use crate::server::Monitor;
use crate::server::stdio::ProcessIo;
use crate::sys::{self, Fork};
use crate::{control_socket, init, nofile_limit};
use rustix::mount::MountPropagationFlags;
use rustix::process::{Pid, WaitOptions, waitpid};
use std::ffi::{OsStr, OsString};
use std::io::Write;
use std::os::fd::OwnedFd;
use std::path::Path;

/// File name of the init in a container. The binary runs as init when called by this name.
pub const INIT_NAME: &str = "docker-init";

/// Path of the running executable. It works even after the file was replaced or deleted.
const SELF_EXE: &str = "/proc/self/exe";

/// Makes the shim the OOM killer's last choice, because it must outlive its container.
const OOM_SCORE: &str = "-999";

/// Runs the shim. `args` is the full argument vector.
///
/// The launch is read from fd 0 with `recvmsg`, because its first byte may carry the connections of
/// clients that attached before the start ([`crate::protocol::LaunchSpec::early_clients`]).
pub fn main(args: &[OsString]) -> ! {
    let program = args.first().and_then(|path| Path::new(path).file_name());
    if program == Some(OsStr::new(INIT_NAME)) {
        let rest = args.get(1..).unwrap_or_default();
        init::run(rest.trim_prefix(&[OsString::from("--")]));
    }
    nofile_limit::restore();
    // Fork and let the parent exit. The agent waits only for the parent and never has to reap the
    // shim.
    match sys::fork() {
        Ok(Fork::Child) => {}
        Ok(Fork::Parent(_)) => sys::exit_now(0),
        Err(_) => sys::exit_now(1),
    }
    sys::close_from(3);
    // Otherwise the process is named `exe`, after `/proc/self/exe`.
    let _ = rustix::thread::set_name(c"skep-shim");
    crate::systemd_scope::enter();
    let _ = rustix::process::setsid();
    let _ = std::env::set_current_dir("/");
    let _ = std::fs::write("/proc/self/oom_score_adj", OOM_SCORE);
    let Some((launch, mut connections)) = read_launch() else {
        sys::exit_now(1);
    };
    if control_socket::is_listening(&launch.run_dir, &launch.id) {
        let error = format!("container {} is already running", launch.id);
        respond(&Response::Failed(failure("shim", error)));
        sys::exit_now(0);
    }
    match start_container(&launch) {
        Ok((mut monitor, started)) => {
            let waiting = launch
                .early_clients
                .len()
                .min(EARLY_CLIENTS_MAX)
                .min(connections.len());
            // The remaining sockets are only held open for the agent.
            std::mem::forget(connections.split_off(waiting));
            monitor.attach_waiting(&launch.early_clients, connections);
            respond(&Response::StartInfo(started));
            drop(launch);
            monitor.run()
        }
        Err(failure) => {
            clean_up(&launch);
            respond(&Response::Failed(failure));
            sys::exit_now(0)
        }
    }
}

/// Reads the launch and its descriptors: first the waiting clients' connections, then the sockets
/// to hold open.
fn read_launch() -> Option<(LaunchSpec, Vec<OwnedFd>)> {
    use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
    let mut bytes = Vec::new();
    let mut connections = Vec::new();
    let mut buffer = [0; 8 * 1024];
    let mut space =
        [std::mem::MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(PASSED_FDS_MAX))];
    loop {
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let iov = &mut [std::io::IoSliceMut::new(&mut buffer)];
        let stdin = rustix::stdio::stdin();
        let message = recvmsg(stdin, iov, &mut ancillary, RecvFlags::CMSG_CLOEXEC).ok()?;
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
    let (mut launch, rest): (LaunchSpec, _) = postcard::take_from_bytes(&bytes).ok()?;
    if let Some((lease, timing)) = launch
        .lease
        .as_mut()
        .zip(postcard::from_bytes(rest).unwrap_or(None))
    {
        lease.timing = timing;
    }
    Some((launch, connections))
}

/// Sends the response to the launch, then redirects fd 0 to /dev/null, because the agent reads
/// until EOF.
fn respond(response: &Response) {
    let bytes = postcard::to_vec(response).unwrap_or_default();
    if let Ok(socket) = rustix::io::dup(rustix::stdio::stdin()) {
        let mut socket = std::fs::File::from(socket);
        let _ = socket.write_all(&bytes);
    }
    if let Ok(null) = std::fs::File::open("/dev/null") {
        let _ = rustix::stdio::dup2_stdin(&null);
    }
}

fn failure(what: &str, error: impl std::fmt::Display) -> StartFailure {
    StartFailure {
        exit_code: 128,
        message: format!("{what}: {error}"),
    }
}

/// Returns a detached bind mount of this binary. Returns `None` if an upgrade has unlinked it,
/// because the kernel cannot bind-mount a deleted file.
fn clone_self_exe() -> std::io::Result<Option<OwnedFd>> {
    use rustix::mount::OpenTreeFlags;
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    match rustix::mount::open_tree(rustix::fs::CWD, SELF_EXE, flags) {
        Err(rustix::io::Errno::NOENT) => Ok(None),
        opened => Ok(Some(opened?)),
    }
}

/// Bind-mounts the init binary at `target`. If `binary` is `None`, mounts a copy in the task
/// directory, because the run directory may be `noexec`.
fn mount_init(binary: Option<&OwnedFd>, launch: &LaunchSpec, target: &Path) -> std::io::Result<()> {
    std::fs::File::create(target)?;
    let Some(binary) = binary else {
        let copy = launch.task_dir.join("init");
        std::fs::copy(SELF_EXE, &copy)?;
        return Ok(rustix::mount::mount_bind(&copy, target)?);
    };
    let empty = rustix::mount::MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    Ok(rustix::mount::move_mount(
        binary,
        "",
        rustix::fs::CWD,
        target,
        empty,
    )?)
}

/// Creates and starts the container. After a failure none of its processes run.
fn start_container(launch: &LaunchSpec) -> Result<(Monitor, StartInfo), StartFailure> {
    let bundle = Bundle::for_launch(launch);
    let deferred =
        bind_mounts::clone_deferred(&launch.inputs).map_err(|e| failure("bind mounts", e))?;
    let prepare = || -> std::io::Result<OwnedFd> {
        std::fs::create_dir_all(&bundle.dir)?;
        let init = launch.inputs.create.host.init == Some(true);
        // This must happen in the mount namespace that contains the binary.
        let binary = init.then(clone_self_exe).transpose()?;
        // Use a slave mount namespace: host mounts propagate in, ours do not propagate out.
        sys::unshare_mounts()?;
        let flags = MountPropagationFlags::DOWNSTREAM | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", flags)?;
        if let Some(binary) = binary {
            mount_init(binary.as_ref(), launch, &bundle.init())?;
        }
        rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
        control_socket::bind(&launch.run_dir, &launch.id)
    };
    let listener = prepare().map_err(|e| failure("shim", e))?;
    ExitRecord::remove(&launch.task_dir).map_err(|e| failure("exit record", e))?;
    create::mount_root(launch)?;
    let children = sys::sigchld_fd().map_err(|e| failure("shim", e))?;
    let config = &launch.inputs.create.config;
    let (mut session, stdio) = ProcessIo::open(config.tty, config.open_stdin, &bundle.console())
        .map_err(|e| failure("stdio", e))?;
    let (mut reader, writer) = error_pipe::pipe().map_err(|e| failure("shim", e))?;
    let child = match sys::fork().map_err(|e| failure("shim", e))? {
        Fork::Child => {
            drop(reader);
            create::run_create(launch, &deferred, stdio, &writer)
        }
        Fork::Parent(child) => {
            drop(writer);
            drop(stdio);
            drop(deferred);
            Pid::from_raw(child)
        }
    };
    let mut started = reader
        .read()
        .unwrap_or_else(|| Err(failure("shim", "no start result")))?;
    // The kernel closes the child's pipe before it reparents the container to the shim. The agent
    // recognises the container by that parent, so the start counts only once the child is gone.
    rustix::io::retry_on_intr(|| waitpid(child, WaitOptions::empty()))
        .map_err(|e| failure("shim", e))?;
    started.started = crate::server::unix_nanos();
    let size = &launch.inputs.create.host.console_size;
    session
        .receive_terminal()
        .map_err(|e| failure("terminal", e))?;
    session.chown_terminal(started.pid);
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
fn clean_up(launch: &LaunchSpec) {
    Bundle::for_launch(launch).release(&launch.inputs.cgroup_path);
    let _ = std::fs::remove_file(launch.run_dir.join(format!("{}.sock", launch.id)));
}

/// Removes the bundle and socket that a killed shim left in the run directory, which would block
/// the container's next start. The shim's mounts vanished with its namespace.
pub fn remove_stale_files(run_dir: &Path, id: &str) {
    Bundle {
        dir: run_dir.join(id),
    }
    .remove();
    let _ = std::fs::remove_file(run_dir.join(format!("{id}.sock")));
}
