//! Creates the container and its exec processes. This is the only caller of libcontainer.
//!
//! It runs in a child of the shim that exits once the program has started. libcontainer's memory,
//! low OOM score and non-dumpable flag therefore do not affect the shim. The new process is
//! reparented to the shim, which is a subreaper.

pub(crate) mod bind_mounts;
pub(crate) mod error_pipe;
pub mod host_info;
mod log_capture;
mod mountpoints;
pub mod rootfs;
mod runtime_error;
mod seccomp_executor;
mod shm;

use crate::cgroup::{self, device_filter};
use crate::failure::{io_failure, os_error_text};
use crate::protocol::{ExecSpec, LaunchSpec, StartFailure, StartInfo};
use crate::sys;
use bind_mounts::DeferredMount;
use error_pipe::ErrorPipeWriter;
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::syscall::SyscallType;
use oci_spec::runtime::{Process, Spec};
use runtime_error::RuntimeError;
use seccomp_executor::SeccompExecutor;
use skep_base::error::Error;
use skep_oci::{LaunchPlan, has_temporary_capabilities, seccomp};
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

/// As in runc, containers do not inherit the agent's umask.
const UMASK: rustix::fs::Mode = rustix::fs::Mode::from_raw_mode(0o022);

/// The OCI bundle directory. It holds the files that exist only while the container runs.
#[derive(Clone, Debug)]
pub(crate) struct Bundle {
    pub(super) dir: PathBuf,
}

impl Bundle {
    pub(crate) fn for_launch(launch: &LaunchSpec) -> Self {
        Self {
            dir: launch.run_dir.join(&launch.id),
        }
    }
    /// Removes the bundle, unless the root mount point is in use. Never deletes through a mount.
    pub(crate) fn remove(&self) {
        let root = self.root();
        if !root.exists() || std::fs::remove_dir(&root).is_ok() {
            let _ = std::fs::remove_dir_all(&self.dir);
        }
    }
    /// Ends what is left of the container, and removes its mounts, this directory and its cgroup.
    ///
    /// The cgroup goes last. The container's dentries are charged to it, and Linux 6.12 has had an
    /// oops in `list_lru_add` when they were dropped while that cgroup went offline.
    pub(crate) fn release(&self, cgroup: &Path) {
        let emptied = cgroup::empty(cgroup);
        rootfs::unmount(&self.root());
        rootfs::unmount(&self.init());
        self.remove();
        // A process that no signal ends gets no second wait.
        if emptied.is_ok() {
            let _ = cgroup::destroy(cgroup);
        }
    }
    pub(crate) fn root(&self) -> PathBuf {
        self.dir.join("rootfs")
    }
    pub(super) fn links(&self) -> PathBuf {
        self.dir.join("l")
    }
    /// Mount point for the /dev/shm of the container whose IPC namespace is shared.
    pub(super) fn shm(&self) -> PathBuf {
        self.dir.join("shm")
    }
    /// libcontainer's own state.
    pub(super) fn state(&self) -> PathBuf {
        self.dir.join("state")
    }
    pub(super) fn spec(&self) -> PathBuf {
        self.dir.join("config.json")
    }
    /// The compiled seccomp filter, for execs. It has no instruction if the container is unconfined.
    pub(super) fn filter(&self) -> PathBuf {
        self.dir.join("filter")
    }
    pub(crate) fn console(&self) -> PathBuf {
        self.dir.join("console.sock")
    }
    /// A bind mount of this binary, which stays valid if the binary is replaced.
    pub(crate) fn init(&self) -> PathBuf {
        self.dir.join("init")
    }
}

/// The container's ends of its stdio. All are `None` with a terminal.
#[derive(Default)]
pub(crate) struct ChildStdio {
    pub(crate) stdin: Option<OwnedFd>,
    pub(crate) stdout: Option<OwnedFd>,
    pub(crate) stderr: Option<OwnedFd>,
}

impl ChildStdio {
    /// Changes the owner of the pipes. A non-root process can reopen /dev/stdout only if it owns
    /// the pipe.
    fn chown(&self, uid: u32, gid: u32) {
        let owner = (
            rustix::fs::Uid::from_raw(uid),
            rustix::fs::Gid::from_raw(gid),
        );
        for pipe in [&self.stdin, &self.stdout, &self.stderr]
            .into_iter()
            .flatten()
        {
            let is_fifo = rustix::fs::fstat(pipe)
                .is_ok_and(|s| rustix::fs::FileType::from_raw_mode(s.st_mode).is_fifo());
            if is_fifo {
                let _ = rustix::fs::fchown(pipe.as_fd(), Some(owner.0), Some(owner.1));
            }
        }
    }
}

/// Creates and starts the container, reports the result to `error_pipe` and exits.
pub(crate) fn run_create(
    launch: &LaunchSpec,
    deferred: &[DeferredMount],
    stdio: ChildStdio,
    error_pipe: &ErrorPipeWriter,
) -> ! {
    match create(launch, deferred, stdio, error_pipe) {
        Ok(started) => error_pipe.report_started(started),
        Err(failure) => error_pipe.report_failure(&failure),
    }
    sys::exit_now(0)
}

fn create(
    launch: &LaunchSpec,
    deferred: &[DeferredMount],
    stdio: ChildStdio,
    error_pipe: &ErrorPipeWriter,
) -> Result<StartInfo, StartFailure> {
    let bundle = Bundle::for_launch(launch);
    let io = |what: &'static str| {
        move |e: std::io::Error| io_failure(false, &e, &format!("{what}: {}", os_error_text(&e)))
    };
    rustix::process::umask(UMASK);
    let mut inputs = bind_mounts::without_symlinks(&launch.inputs);
    bind_mounts::pin_subpaths(&mut inputs.mounts, &bundle.dir)
        .map_err(io("cannot access subpath"))?;
    bind_mounts::remove_dangling_symlinks(&bundle.root()).map_err(io("the root file system"))?;
    let inputs = &inputs;
    let gathered = host_info::gather(inputs, &bundle.root(), bundle.init());
    let mut facts = gathered.map_err(|e| StartFailure {
        exit_code: 127,
        message: e.to_string(),
    })?;
    if let Some(ipc) = &inputs.ipc {
        shm::share(ipc, &bundle.shm()).map_err(io("/dev/shm of the other container"))?;
        facts.shm = Some(bundle.shm());
    }
    let mut plan = skep_oci::runtime_spec(inputs, &facts)?;
    let deferred_cwd = mountpoints::prepare(&mut plan.spec, &bundle.root(), &launch.layers)?;
    let filter = write_plan(&bundle, &plan).map_err(io("bundle"))?;
    stdio.chown(plan.user.uid, plan.user.gid);
    let executor = SeccompExecutor {
        has_temporary_caps: plan.spec.process().iter().any(has_temporary_capabilities),
        filter,
        capabilities: plan.capabilities.bits,
        is_exec: false,
        deferred_cwd: deferred_cwd.clone(),
        error_pipe: error_pipe.clone(),
    };
    let terminal = inputs.create.config.tty.then(|| bundle.console());
    let captured_log = log_capture::start();
    let mut container = builder(&launch.id, &bundle.state(), executor, terminal, stdio)?
        .as_init(&bundle.dir)
        .with_systemd(false)
        .build()
        // libcontainer returns a terminal only if it has no console socket to send it to.
        .map(|(container, _terminal)| container)
        .map_err(|e| {
            RuntimeError::with_log(&e, &captured_log).create_failure(&inputs.create.host)
        })?;
    let pid = container.pid().map_or(0, |pid| pid.as_raw());
    bind_mounts::attach_deferred(deferred, pid).map_err(io("bind mounts"))?;
    if let Some(cwd) = &deferred_cwd {
        create_deferred_cwd(&bundle, &mut plan, pid, cwd).map_err(io("the working directory"))?;
    }
    cgroup::limit_pids(&inputs.cgroup_path, &inputs.create.host)
        .map_err(io("cannot set the PID limit"))?;
    let mut warnings = plan.warnings;
    warnings.extend(cgroup::limit_disks(&inputs.cgroup_path, &plan.disks));
    if facts.kernel.cgroup_v2 {
        let host = &inputs.create.host;
        warnings.extend(cgroup::limit_swap(&inputs.cgroup_path, host, &facts));
        warnings.extend(device_filter::apply_rules(&inputs.cgroup_path, &plan.spec));
    }
    container
        .start()
        .map_err(|e| RuntimeError::new(&e).failure(false))?;
    Ok(StartInfo {
        pid,
        warnings,
        ..StartInfo::default()
    })
}

/// Creates the working directory in a created, not yet started container, and writes it to the spec
/// for later execs.
fn create_deferred_cwd(
    bundle: &Bundle,
    plan: &mut LaunchPlan,
    pid: i32,
    cwd: &Path,
) -> std::io::Result<()> {
    host_info::create_dir_in_root(Path::new(&format!("/proc/{pid}/root")), cwd)?;
    if let Some(process) = plan.spec.process_mut() {
        process.set_cwd(mountpoints::spec_path(cwd));
    }
    std::fs::write(bundle.spec(), serde_json::to_vec(&plan.spec)?)
}

fn builder(
    id: &str,
    state: &Path,
    executor: SeccompExecutor,
    terminal: Option<PathBuf>,
    stdio: ChildStdio,
) -> Result<ContainerBuilder, StartFailure> {
    let is_exec = executor.is_exec;
    let mut builder = ContainerBuilder::new(id.to_owned(), SyscallType::default())
        .with_root_path(state)
        .map_err(|e| RuntimeError::new(&e).failure(is_exec))?
        .with_executor(executor)
        .with_console_socket(terminal);
    if let Some(stdin) = stdio.stdin {
        builder = builder.with_stdin(stdin);
    }
    if let Some(stdout) = stdio.stdout {
        builder = builder.with_stdout(stdout);
    }
    if let Some(stderr) = stdio.stderr {
        builder = builder.with_stderr(stderr);
    }
    Ok(builder)
}

/// Writes the spec for libcontainer and the seccomp filter for later execs. Returns the filter.
fn write_plan(bundle: &Bundle, plan: &LaunchPlan) -> std::io::Result<Vec<seccomp::Instruction>> {
    std::fs::create_dir_all(bundle.state())?;
    std::fs::write(bundle.spec(), serde_json::to_vec(&plan.spec)?)?;
    let filter = match plan.seccomp.profile() {
        Some(profile) => seccomp::compile(&profile, seccomp::Arch::native()),
        None => Vec::new(),
    };
    let fields: Vec<(u16, u8, u8, u32)> =
        filter.iter().map(|i| (i.code, i.jt, i.jf, i.k)).collect();
    let bytes = postcard::to_vec(&fields).map_err(std::io::Error::other)?;
    std::fs::write(bundle.filter(), bytes)?;
    Ok(filter)
}

fn read_spec(bundle: &Bundle) -> std::io::Result<Spec> {
    // libcontainer reads specs with this function, and another would need a second decoder.
    Spec::load(bundle.spec()).map_err(std::io::Error::other)
}

fn read_filter(bundle: &Bundle) -> std::io::Result<Vec<seccomp::Instruction>> {
    // A missing file is an error, so that no exec is less confined than its container.
    let bytes = std::fs::read(bundle.filter())?;
    let fields: Vec<(u16, u8, u8, u32)> =
        postcard::from_bytes(&bytes).map_err(std::io::Error::other)?;
    let instruction = |(code, jt, jf, k)| seccomp::Instruction { code, jt, jf, k };
    Ok(fields.into_iter().map(instruction).collect())
}

/// Parameters of an exec in a running container.
pub(crate) struct ExecContext<'a> {
    pub(crate) id: &'a str,
    pub(crate) bundle: &'a Bundle,
    /// PID of the container's init process.
    pub(crate) init_pid: i32,
    pub(crate) spec: &'a ExecSpec,
    /// The container's `--user`.
    pub(crate) user: &'a str,
    /// The container's `--group-add`.
    pub(crate) group_add: &'a [String],
    /// Used in the names of this exec's files in the bundle.
    pub(crate) number: u64,
}

impl ExecContext<'_> {
    pub(crate) fn console(&self) -> PathBuf {
        self.bundle
            .dir
            .join(format!("console-{}.sock", self.number))
    }

    /// Returns a temporary libcontainer state directory for this exec. libcontainer leaves a socket
    /// behind for each exec, so health checks would otherwise fill the run directory.
    fn state(&self) -> PathBuf {
        self.bundle.dir.join(format!("exec-{}", self.number))
    }

    /// Creates the state directory and writes `process` into it. Returns that file's path.
    fn prepare(&self, process: &Process) -> std::io::Result<PathBuf> {
        let own = self.state().join(self.id);
        let file = self.state().join("process.json");
        std::fs::create_dir_all(&own)?;
        // libcontainer reads the container's PID from the first and its cgroup from the second.
        for name in ["state.json", "youki_config.json"] {
            std::fs::hard_link(self.bundle.state().join(self.id).join(name), own.join(name))?;
        }
        std::fs::write(&file, serde_json::to_vec(process)?)?;
        Ok(file)
    }

    /// Returns the child cgroup that the init process has moved to, as systemd and dockerd do.
    /// Cgroup v2 allows no processes in a cgroup that enables controllers for its children.
    fn sub_cgroup(&self, spec: &Spec) -> Option<String> {
        let own = spec.linux().as_ref()?.cgroups_path().as_ref()?.to_str()?;
        let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", self.init_pid)).ok()?;
        // On cgroup v1 the file does not start with `0::`.
        let (_, below) = groups.strip_prefix("0::")?.split_once(&format!("{own}/"))?;
        Some(below.trim_end().to_owned())
    }
}

/// Starts a process in the container, reports the result to `error_pipe` and exits.
pub(crate) fn run_exec(
    context: &ExecContext<'_>,
    stdio: ChildStdio,
    error_pipe: &ErrorPipeWriter,
) -> ! {
    rustix::process::umask(UMASK);
    let result = start_exec(context, stdio, error_pipe);
    let _ = std::fs::remove_dir_all(context.state());
    match result {
        Ok(pid) => error_pipe.report_started(StartInfo {
            pid,
            ..StartInfo::default()
        }),
        Err(failure) => error_pipe.report_failure(&failure),
    }
    sys::exit_now(0)
}

fn start_exec(
    context: &ExecContext<'_>,
    stdio: ChildStdio,
    error_pipe: &ErrorPipeWriter,
) -> Result<i32, StartFailure> {
    let bundle = context.bundle;
    let io = |e: std::io::Error| io_failure(true, &e, &e.to_string());
    let spec = read_spec(bundle).map_err(io)?;
    let init = spec.process().as_ref();
    let init = init.ok_or_else(|| Error::internal("the container's spec has no process"))?;
    let exec = context.spec;
    let root = PathBuf::from(format!("/proc/{}/root", context.init_pid));
    let exec_config = skep_oci::ExecConfig {
        args: &exec.args,
        env: &exec.env,
        tty: exec.tty,
        working_dir: &exec.working_dir,
        user: &exec.user,
        container_user: context.user,
        group_add: context.group_add,
        privileged: exec.privileged,
        available: cgroup::bounding_set(),
    };
    let read = |path| host_info::read_in_root(&root, path);
    let passwd = read("etc/passwd");
    let group = read("etc/group");
    let (process, capabilities) = skep_oci::exec_process(init, &exec_config, &passwd, &group)?;
    if !exec.working_dir.is_empty() {
        let dir = &exec.working_dir;
        let describe = |e: &std::io::Error| {
            format!(
                "chdir to cwd (\"{dir}\") set in config.json failed: {}",
                os_error_text(e)
            )
        };
        host_info::check_dir_in_root(&root, Path::new(dir))
            .map_err(|e| io_failure(true, &e, &describe(&e)))?;
    }
    let file = context.prepare(&process).map_err(io)?;
    stdio.chown(process.user().uid(), process.user().gid());
    let executor = SeccompExecutor {
        filter: read_filter(bundle).map_err(io)?,
        capabilities: capabilities.bits,
        has_temporary_caps: has_temporary_capabilities(&process),
        is_exec: true,
        deferred_cwd: None,
        error_pipe: error_pipe.clone(),
    };
    let terminal = exec.tty.then(|| context.console());
    let captured_log = log_capture::start();
    builder(context.id, &context.state(), executor, terminal, stdio)?
        .as_tenant()
        .with_process(Some(&file))
        .with_sub_cgroup(context.sub_cgroup(&spec))
        .with_detach(true)
        .build()
        .map(|(pid, _terminal)| pid.as_raw())
        .map_err(|e| RuntimeError::with_log(&e, &captured_log).failure(true))
}

/// Mounts the root file system. Runs in the shim itself, whose mount namespace holds the mount.
pub(crate) fn mount_root(launch: &LaunchSpec) -> Result<(), StartFailure> {
    let bundle = Bundle::for_launch(launch);
    let own = rootfs::OverlayDirs::new(&launch.task_dir);
    let mounted = rootfs::mount(&launch.layers, &own, &bundle.root(), &bundle.links());
    mounted.map_err(|error| {
        let reason = format!("error mounting the root file system: {error}");
        let mut failure = io_failure(false, &error, &reason);
        if let Some(cause) = rootfs::unfit_filesystem(&launch.task_dir) {
            // A table cuts a long error short, so the cause comes first.
            failure.message = format!("{cause}: {reason}");
        }
        failure
    })
}
