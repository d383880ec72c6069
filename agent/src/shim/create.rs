//! Creates the container and its exec processes. This is the only caller of libcontainer.
//!
//! It runs in a child of the shim that exits once the program has started. libcontainer's memory,
//! low OOM score and non-dumpable flag therefore do not affect the shim. The new process is
//! reparented to the shim, which is a subreaper.

use super::binds::Late;
use super::error_pipe::Verdict;
use super::executor::{Confined, reason, start_failure};
use super::wire::{ExecSpec, Failure, Launch, Started};
use super::{binds, cgroup, devices, host_info, kernel, log_capture, mountpoints, rootfs, shm};
use crate::error::Error;
use crate::oci::{self, Plan, seccomp};
use libcontainer::container::builder::ContainerBuilder;
use libcontainer::syscall::linux::{MountOption, MountRecursive};
use libcontainer::syscall::syscall::SyscallType;
use skep_control::model::HostConfig;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::str::FromStr;

/// As in runc, containers do not inherit the agent's umask.
const UMASK: rustix::fs::Mode = rustix::fs::Mode::from_raw_mode(0o022);

/// The OCI bundle directory. It holds the files that exist only while the container runs.
#[derive(Clone, Debug)]
pub(super) struct Bundle(pub(super) PathBuf);

impl Bundle {
    pub(super) fn of(launch: &Launch) -> Self {
        Self(launch.run_dir.join(&launch.id))
    }
    /// Removes the bundle, unless the root mount point is in use. Never deletes through a mount.
    pub(super) fn remove(&self) {
        let root = self.root();
        if !root.exists() || std::fs::remove_dir(&root).is_ok() {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
    pub(super) fn root(&self) -> PathBuf {
        self.0.join("rootfs")
    }
    pub(super) fn links(&self) -> PathBuf {
        self.0.join("l")
    }
    /// Mount point for the /dev/shm of the container whose IPC namespace is shared.
    pub(super) fn shm(&self) -> PathBuf {
        self.0.join("shm")
    }
    /// libcontainer's own state.
    pub(super) fn state(&self) -> PathBuf {
        self.0.join("state")
    }
    pub(super) fn spec(&self) -> PathBuf {
        self.0.join("config.json")
    }
    /// The compiled seccomp filter, for execs. Absent if the container is unconfined.
    pub(super) fn filter(&self) -> PathBuf {
        self.0.join("filter")
    }
    pub(super) fn console(&self) -> PathBuf {
        self.0.join("console.sock")
    }
    /// A bind mount of this binary, which stays valid if the binary is replaced.
    pub(super) fn init(&self) -> PathBuf {
        self.0.join("init")
    }
}

/// The container's ends of its stdio. All are `None` with a terminal.
#[derive(Default)]
pub(super) struct Ends {
    pub(super) stdin: Option<OwnedFd>,
    pub(super) stdout: Option<OwnedFd>,
    pub(super) stderr: Option<OwnedFd>,
}

impl Ends {
    /// Changes the owner of the pipes. A non-root process can reopen /dev/stdout only if it owns
    /// the pipe.
    fn give_to(&self, uid: u32, gid: u32) {
        let owner = (
            rustix::fs::Uid::from_raw(uid),
            rustix::fs::Gid::from_raw(gid),
        );
        for pipe in [&self.stdin, &self.stdout, &self.stderr]
            .into_iter()
            .flatten()
        {
            let regular = rustix::fs::fstat(pipe)
                .is_ok_and(|s| rustix::fs::FileType::from_raw_mode(s.st_mode).is_fifo());
            if regular {
                let _ = rustix::fs::fchown(pipe.as_fd(), Some(owner.0), Some(owner.1));
            }
        }
    }
}

fn refused(error: &Error) -> Failure {
    Failure {
        exit_code: 128,
        message: error.message.clone(),
    }
}

/// Derives Docker's exit code from the error text, as dockerd does.
fn create_failure(tenant: bool, reason: &str) -> Failure {
    let lower = reason.to_lowercase();
    let code = if lower.contains("no such file") || lower.contains("executable file not found") {
        127
    } else if lower.contains("permission denied") || lower.contains("not a directory") {
        126
    } else {
        128
    };
    start_failure(tenant, code, reason)
}

/// Explains a failed creation. libcontainer does not report which mount or sysctl failed, so this
/// checks for the common mistakes.
fn not_made(inputs: &oci::Inputs, reason: &str) -> Failure {
    let host = &inputs.create.host;
    let sysctl = host_info::unknown_sysctl(host).filter(|_| reason.contains("subpath in procfs"));
    if let Some(file) = sysctl {
        let reason = format!("open {}: no such file or directory", file.display());
        return create_failure(false, &reason);
    }
    let odd = odd_option(host).filter(|_| reason.contains("rootfs"));
    if let Some((target, option)) = odd {
        let reason = format!("invalid tmpfs option \"{option}\" for {target}");
        return create_failure(false, &reason);
    }
    create_failure(false, reason)
}

fn not_prepared(refusal: &mountpoints::Refusal) -> Failure {
    if !refusal.is_mismatch {
        return create_failure(false, &refusal.message);
    }
    // Docker uses 127 for this case only; other "not a directory" errors give 126.
    let mut failure = start_failure(false, 127, &refusal.message);
    failure.message += ": Are you trying to mount a directory onto a file (or vice-versa)? \
                        Check if the specified host path exists and is the expected type";
    failure
}

/// Returns the target and the option of the first tmpfs that has an unknown mount flag.
fn odd_option(host: &HostConfig) -> Option<(&str, &str)> {
    // The kernel's tmpfs options that take no value.
    const KNOWN: [&str; 4] = ["", "noswap", "inode32", "inode64"];
    let is_odd = |word: &&str| {
        let is_flag = MountOption::from_str(word).is_ok() || MountRecursive::from_str(word).is_ok();
        !is_flag && !word.contains('=') && !KNOWN.contains(word)
    };
    host.tmpfs
        .iter()
        .find_map(|(target, options)| Some((target.as_str(), options.split(',').find(is_odd)?)))
}

fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        let more = inner.to_string();
        if !text.contains(&more) {
            text = format!("{text}: {more}");
        }
        cause = inner.source();
    }
    text
}

/// Creates and starts the container, reports the result to `verdict` and exits.
pub(super) fn make(launch: &Launch, late: &[Late], ends: Ends, verdict: &Verdict) -> ! {
    match create(launch, late, ends, verdict) {
        Ok(started) => verdict.start(started),
        Err(failure) => verdict.fail(&failure),
    }
    kernel::exit_now(0)
}

fn create(
    launch: &Launch,
    late: &[Late],
    ends: Ends,
    verdict: &Verdict,
) -> Result<Started, Failure> {
    let bundle = Bundle::of(launch);
    let io = |what: &'static str| {
        move |e: std::io::Error| create_failure(false, &format!("{what}: {}", reason(&e)))
    };
    rustix::process::umask(UMASK);
    let mut inputs = launch.inputs.clone();
    binds::pin_parts(&mut inputs.mounts, &bundle.0).map_err(io("cannot access subpath"))?;
    binds::make_way(&bundle.root()).map_err(io("the root file system"))?;
    let inputs = &inputs;
    let gathered = host_info::gather(inputs, &bundle.root(), bundle.init());
    let mut facts = gathered.map_err(|e| Failure {
        exit_code: 127,
        message: e.to_string(),
    })?;
    if let Some(ipc) = &inputs.ipc {
        shm::borrow(ipc, &bundle.shm()).map_err(io("/dev/shm of the other container"))?;
        facts.shm = Some(bundle.shm());
    }
    let mut plan = oci::runtime_spec(inputs, &facts).map_err(|e| refused(&e))?;
    let late_cwd = mountpoints::prepare(&mut plan.spec, &bundle.root(), &launch.layers)
        .map_err(|refusal| not_prepared(&refusal))?;
    let filter = write_plan(&bundle, &plan).map_err(io("bundle"))?;
    ends.give_to(plan.user.uid, plan.user.gid);
    let executor = Confined {
        lent: lent(&plan.spec),
        filter,
        capabilities: plan.capabilities.0,
        tenant: false,
        late_cwd: late_cwd.clone(),
        verdict: verdict.clone(),
    };
    let terminal = inputs.create.config.tty.then(|| bundle.console());
    cgroup::make_parent(&inputs.cgroup_path);
    let overheard = log_capture::listen();
    let mut container = builder(&launch.id, &bundle.state(), executor, terminal, ends)?
        .as_init(&bundle.0)
        .with_systemd(false)
        .build()
        .map_err(|e| not_made(inputs, &overheard.explain(chain(&e))))?;
    let pid = container.pid().map_or(0, |pid| pid.as_raw());
    binds::mount_late(late, pid).map_err(io("bind mounts"))?;
    if let Some(cwd) = &late_cwd {
        make_late_cwd(&bundle, &mut plan, pid, cwd).map_err(io("the working directory"))?;
    }
    cgroup::limit_pids(&inputs.cgroup_path, &inputs.create.host)
        .map_err(io("cannot set the PID limit"))?;
    let mut warnings = plan.warnings;
    warnings.extend(cgroup::limit_disks(&inputs.cgroup_path, &plan.disks));
    if facts.machine.cgroup_v2 {
        let host = &inputs.create.host;
        warnings.extend(cgroup::limit_swap(&inputs.cgroup_path, host, &facts));
        warnings.extend(devices::confine(&inputs.cgroup_path, &plan.spec));
    }
    container
        .start()
        .map_err(|e| create_failure(false, &chain(&e)))?;
    Ok(Started {
        pid,
        warnings,
        ..Started::default()
    })
}

/// Creates the working directory in a created, not yet started container, and writes it to the spec
/// for later execs.
fn make_late_cwd(bundle: &Bundle, plan: &mut Plan, pid: i32, cwd: &Path) -> std::io::Result<()> {
    host_info::make_folder(Path::new(&format!("/proc/{pid}/root")), cwd)?;
    plan.spec["process"]["cwd"] = cwd.to_string_lossy().into();
    std::fs::write(bundle.spec(), serde_json::to_vec(&plan.spec)?)
}

/// Returns true if the spec temporarily permits more capabilities than the process keeps.
fn lent(spec: &serde_json::Value) -> bool {
    let set = |name: &str| spec.pointer(&format!("/process/capabilities/{name}"));
    set("permitted") != set("bounding")
}

fn builder(
    id: &str,
    state: &Path,
    executor: Confined,
    terminal: Option<PathBuf>,
    ends: Ends,
) -> Result<ContainerBuilder, Failure> {
    let tenant = executor.tenant;
    let mut builder = ContainerBuilder::new(id.to_owned(), SyscallType::default())
        .with_root_path(state)
        .map_err(|e| create_failure(tenant, &chain(&e)))?
        .with_executor(executor)
        .with_console_socket(terminal);
    if let Some(stdin) = ends.stdin {
        builder = builder.with_stdin(stdin);
    }
    if let Some(stdout) = ends.stdout {
        builder = builder.with_stdout(stdout);
    }
    if let Some(stderr) = ends.stderr {
        builder = builder.with_stderr(stderr);
    }
    Ok(builder)
}

/// Writes the spec for libcontainer and the seccomp filter for later execs. Returns the filter.
fn write_plan(bundle: &Bundle, plan: &Plan) -> std::io::Result<Vec<seccomp::Instruction>> {
    std::fs::create_dir_all(bundle.state())?;
    std::fs::write(bundle.spec(), serde_json::to_vec(&plan.spec)?)?;
    let Some(profile) = plan.seccomp.profile() else {
        return Ok(Vec::new());
    };
    let filter = seccomp::compile(&profile, seccomp::Arch::native());
    let words: Vec<(u16, u8, u8, u32)> = filter.iter().map(|i| (i.code, i.jt, i.jf, i.k)).collect();
    let bytes = postcard::to_allocvec(&words).map_err(std::io::Error::other)?;
    std::fs::write(bundle.filter(), bytes)?;
    Ok(filter)
}

fn read_filter(bundle: &Bundle) -> std::io::Result<Vec<seccomp::Instruction>> {
    let bytes = match std::fs::read(bundle.filter()) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let words: Vec<(u16, u8, u8, u32)> =
        postcard::from_bytes(&bytes).map_err(std::io::Error::other)?;
    let instruction = |(code, jt, jf, k)| seccomp::Instruction { code, jt, jf, k };
    Ok(words.into_iter().map(instruction).collect())
}

/// Parameters of an exec in a running container.
pub(super) struct Joining<'a> {
    pub(super) id: &'a str,
    pub(super) bundle: &'a Bundle,
    /// PID of the container's init process.
    pub(super) init: i32,
    pub(super) spec: &'a ExecSpec,
    /// The container's `--group-add`.
    pub(super) group_add: &'a [String],
    /// Used in the names of this exec's files in the bundle.
    pub(super) number: u64,
}

impl Joining<'_> {
    pub(super) fn console(&self) -> PathBuf {
        self.bundle.0.join(format!("console-{}.sock", self.number))
    }

    /// Returns a temporary libcontainer state directory for this exec. libcontainer leaves a socket
    /// behind for each exec, so health checks would otherwise fill the run directory.
    fn state(&self) -> PathBuf {
        self.bundle.0.join(format!("exec-{}", self.number))
    }

    /// Creates the state directory and writes `process` into it. Returns that file's path.
    fn prepare(&self, process: &serde_json::Value) -> std::io::Result<PathBuf> {
        const STATE: &str = "state.json";
        let (own, file) = (
            self.state().join(self.id),
            self.state().join("process.json"),
        );
        std::fs::create_dir_all(&own)?;
        std::fs::hard_link(
            self.bundle.state().join(self.id).join(STATE),
            own.join(STATE),
        )?;
        std::fs::write(&file, process.to_string())?;
        Ok(file)
    }

    /// Returns the child cgroup that the init process has moved to, as systemd and dockerd do.
    /// Cgroup v2 allows no processes in a cgroup that enables controllers for its children.
    fn sub_cgroup(&self, spec: &serde_json::Value) -> Option<String> {
        let own = spec.pointer("/linux/cgroupsPath")?.as_str()?;
        let groups = std::fs::read_to_string(format!("/proc/{}/cgroup", self.init)).ok()?;
        // On cgroup v1 the file does not start with `0::`.
        let (_, below) = groups.strip_prefix("0::")?.split_once(&format!("{own}/"))?;
        Some(below.trim_end().to_owned())
    }
}

/// Starts a process in the container, reports the result to `verdict` and exits.
pub(super) fn join(joining: &Joining<'_>, ends: Ends, verdict: &Verdict) -> ! {
    rustix::process::umask(UMASK);
    let entered = enter(joining, ends, verdict);
    let _ = std::fs::remove_dir_all(joining.state());
    match entered {
        Ok(pid) => verdict.start(Started {
            pid,
            ..Started::default()
        }),
        Err(failure) => verdict.fail(&failure),
    }
    kernel::exit_now(0)
}

fn enter(joining: &Joining<'_>, ends: Ends, verdict: &Verdict) -> Result<i32, Failure> {
    let bundle = joining.bundle;
    let io = |e: std::io::Error| create_failure(true, &e.to_string());
    let spec: serde_json::Value =
        serde_json::from_slice(&std::fs::read(bundle.spec()).map_err(io)?)
            .map_err(|e| io(e.into()))?;
    let exec = joining.spec;
    let root = PathBuf::from(format!("/proc/{}/root", joining.init));
    let tenant = oci::Tenant {
        args: &exec.args,
        env: &exec.env,
        tty: exec.tty,
        working_dir: &exec.working_dir,
        user: &exec.user,
        group_add: joining.group_add,
        privileged: exec.privileged,
        available: cgroup::capabilities(),
    };
    let (passwd, group) = if exec.user.is_empty() {
        Default::default()
    } else {
        let read = |path| host_info::read_inside(&root, path);
        (read("etc/passwd"), read("etc/group"))
    };
    let (process, user, capabilities) =
        oci::tenant_process(&spec, &tenant, &passwd, &group).map_err(|e| refused(&e))?;
    if !exec.working_dir.is_empty() {
        let folder = &exec.working_dir;
        let told = |e: std::io::Error| {
            format!(
                "chdir to cwd (\"{folder}\") set in config.json failed: {}",
                reason(&e)
            )
        };
        host_info::find_folder(&root, Path::new(folder))
            .map_err(|e| create_failure(true, &told(e)))?;
    }
    let file = joining.prepare(&process).map_err(io)?;
    ends.give_to(user.uid, user.gid);
    let executor = Confined {
        filter: read_filter(bundle).map_err(io)?,
        capabilities: capabilities.0,
        lent: lent(&serde_json::json!({ "process": process })),
        tenant: true,
        late_cwd: None,
        verdict: verdict.clone(),
    };
    let terminal = exec.tty.then(|| joining.console());
    let overheard = log_capture::listen();
    builder(joining.id, &joining.state(), executor, terminal, ends)?
        .as_tenant()
        .with_process(Some(&file))
        .with_sub_cgroup(joining.sub_cgroup(&spec))
        .with_detach(true)
        .build()
        .map(|pid| pid.as_raw())
        .map_err(|e| create_failure(true, &overheard.explain(chain(&e))))
}

/// Mounts the root file system. Runs in the shim itself, whose mount namespace holds the mount.
pub(super) fn mount_root(launch: &Launch) -> Result<(), Failure> {
    let bundle = Bundle::of(launch);
    let own = rootfs::Own::of(&launch.task_dir);
    let mounted = rootfs::mount(&launch.layers, &own, &bundle.root(), &bundle.links());
    mounted.map_err(|e| create_failure(false, &format!("error mounting the root file system: {e}")))
}
