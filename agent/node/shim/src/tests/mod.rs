//! Tests that run real containers with a busybox root. They need root, a static busybox and
//! strace, which `tests/run` installs.

mod exit_during_exec;
mod isolation;
mod lifecycle;
mod streams;

use crate::logs;
use crate::protocol::Chunk;
use crate::*;
use skep_model::{Argv, ContainerCreate};
use smol::stream::StreamExt;
use std::ffi::{CStr, OsString, c_char, c_int};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

/// Lets the test binary act as a shim or init. This runs before the test harness creates a thread.
#[used]
#[unsafe(link_section = ".init_array")]
static BECOME_SHIM: extern "C" fn(c_int, *const *const c_char) = become_shim;

extern "C" fn become_shim(count: c_int, pointers: *const *const c_char) {
    let argument = |at: usize| {
        // SAFETY: the C library passes `count` pointers to strings.
        let text = unsafe { CStr::from_ptr(*pointers.add(at)) };
        OsString::from_vec(text.to_bytes().to_vec())
    };
    let args: Vec<OsString> = (0..count as usize).map(argument).collect();
    let name = args.first().and_then(|a| Path::new(a).file_name());
    if name == Some("skep-shim".as_ref()) || name == Some(INIT_NAME.as_ref()) {
        main(&args);
    }
}

static COUNT: AtomicU32 = AtomicU32::new(0);

/// Fixture for one container, with its own directories and parent cgroup.
struct Fixture {
    base: PathBuf,
    launch: LaunchSpec,
}

fn fixture(command: &[&str]) -> Fixture {
    skep_compat::require_root();
    let busybox = ["/bin/busybox", "/usr/bin/busybox"]
        .into_iter()
        .find(|b| Path::new(b).exists())
        .expect("busybox is missing: install busybox-static");
    let number = COUNT.fetch_add(1, Ordering::Relaxed);
    let name = format!("{}-{number}", std::process::id());
    let base = std::env::temp_dir().join(format!("skep-shim-{name}"));
    let layer = base.join("layer");
    for dir in ["bin", "etc", "proc", "sys", "dev", "tmp", "root"] {
        std::fs::create_dir_all(layer.join(dir)).unwrap();
    }
    std::fs::copy(busybox, layer.join("bin/busybox")).unwrap();
    for applet in [
        "sh", "cat", "echo", "sleep", "id", "env", "grep", "ls", "hostname", "stty", "head", "seq",
        "mount", "tty", "dd", "pwd", "kill", "sync", "tail", "wc", "mknod", "ps", "touch",
        "unshare", "readlink",
    ] {
        std::os::unix::fs::symlink("busybox", layer.join("bin").join(applet)).unwrap();
    }
    std::fs::write(
        layer.join("etc/passwd"),
        "root:x:0:0::/root:/bin/sh\nweb:x:33:33::/srv:/bin/sh\n",
    )
    .unwrap();
    std::fs::write(
        layer.join("etc/group"),
        "root:x:0:\nwww:x:33:\nstaff:x:50:web\n",
    )
    .unwrap();
    std::fs::write(layer.join("bin/text"), "no program").unwrap();
    std::fs::create_dir_all(base.join("run")).unwrap();
    std::fs::create_dir_all(base.join("task")).unwrap();
    let mut create = ContainerCreate::default();
    create.config.cmd = Some(Argv(command.iter().map(|w| (*w).to_owned()).collect()));
    let id = format!(
        "{:0>64}",
        format!(
            "{:x}",
            u64::from(std::process::id()) << 16 | u64::from(number)
        )
    );
    let inputs = skep_oci::SpecInputs {
        id: id.clone(),
        create,
        cgroup_path: PathBuf::from(format!("/skep-test-{name}/{id}")),
        ..skep_oci::SpecInputs::default()
    };
    let launch = LaunchSpec {
        id,
        task_dir: base.join("task"),
        run_dir: base.join("run"),
        layers: vec![layer],
        inputs,
        log: logs::Options::default(),
        early_clients: Vec::new(),
        lease: None,
    };
    Fixture { base, launch }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = crate::cgroup::destroy(self.launch.inputs.cgroup_path.parent().unwrap());
        let _ = std::fs::remove_dir_all(&self.base);
    }
}

impl Fixture {
    fn start(&self) -> Shim {
        smol::future::block_on(launch(self.launch.clone(), Vec::new()))
            .unwrap()
            .0
    }

    /// Runs the container until it exits. Returns the exit record and the logged stdout.
    fn run(&self) -> (ExitRecord, String) {
        let shim = self.start();
        let record = smol::future::block_on(shim.wait()).unwrap();
        (record, self.log(true))
    }

    fn log(&self, stdout: bool) -> String {
        let select = logs::LogFilter {
            stdout,
            stderr: !stdout,
            ..logs::LogFilter::default()
        };
        let entries = logs::read(&self.launch.task_dir, &select).unwrap();
        entries
            .map(|e| String::from_utf8_lossy(&e.data).into_owned() + "\n")
            .collect()
    }
}

fn status_field(pid: i32, name: &str) -> i32 {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let value = status.lines().find_map(|line| line.strip_prefix(name));
    value.unwrap().trim().parse().unwrap()
}

fn text(chunks: &[Chunk], source: Source) -> String {
    let chosen = chunks.iter().filter(|c| c.source == source);
    chosen
        .map(|c| String::from_utf8_lossy(&c.data).into_owned())
        .collect()
}

const STDOUT_AND_STDERR: AttachOptions = AttachOptions {
    stdin: false,
    stdout: true,
    stderr: true,
};
