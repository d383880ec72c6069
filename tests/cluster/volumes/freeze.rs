//! The freeze of a volume's containers. A second container's shim is stopped, so that an export
//! keeps the first one frozen for as long as a test needs.

use super::{files_of, sh};
use skep_tests::{Background, Client, Node, until};
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

struct Scene {
    node: Node,
    /// The ID of the container `app`.
    app: String,
    /// The PID of the other container's shim.
    shim: String,
}

impl Scene {
    fn start(flags: &str) -> Self {
        let node = Node::start("one");
        node.load("busybox");
        let run = |flags: &str| {
            sh(
                &node,
                &format!("skep run -d -v data:/data {flags} busybox sleep 1d"),
            )
        };
        let app = run(&format!("--name app {flags}")).ok().to_owned();
        let other = node.pid_of(run("").ok());
        let shim = sh(&node, &format!("ps -o ppid= {other}")).ok().to_owned();
        Self { node, app, shim }
    }

    #[track_caller]
    fn sh(&self, script: &str) -> String {
        sh(&self.node, script).ok().to_owned()
    }

    fn is_frozen(&self) -> bool {
        let group = format!("{}/{}", self.node.cgroup(), self.app);
        let v1 = fs::read_to_string(format!("/sys/fs/cgroup/freezer/{group}/freezer.state"));
        let state =
            v1.or_else(|_| fs::read_to_string(format!("/sys/fs/cgroup/{group}/cgroup.events")));
        state
            .unwrap()
            .lines()
            .any(|it| matches!(it, "FROZEN" | "frozen 1"))
    }

    fn spawn(&self, line: &str) -> Background {
        self.node
            .spawn_client(Client::Skep, &line.split(' ').collect::<Vec<_>>())
    }

    fn freeze(&self, limit: &str) -> Background {
        self.sh(&format!("kill -STOP {}", self.shim));
        let file = self.node.dir().join("a.tar");
        let export = self.spawn(&format!(
            "volume export data --max-pause {limit} -o {}",
            file.display()
        ));
        until("the container is frozen", || self.is_frozen().then_some(()));
        export
    }

    fn finish(&self, export: &Background) {
        self.sh(&format!("kill -CONT {}", self.shim));
        wait_for(export, "Exported volume data");
    }

    fn status(&self) -> String {
        self.sh("skep inspect -f '{{.State.Status}}' app")
    }
}

fn wait_for(client: &Background, text: &str) {
    until(text, || client.output().contains(text).then_some(()));
}

#[test]
fn the_shim_thaws_without_its_agent() {
    let mut scene = Scene::start("");
    let export = scene.freeze("3s");
    scene.sh(&format!("kill -STOP {}", scene.node.agent_pid()));
    until("the deadline thaws", || (!scene.is_frozen()).then_some(()));
    scene.sh(&format!(
        "kill -CONT {} {}",
        scene.shim,
        scene.node.agent_pid()
    ));
    scene.finish(&export);

    let _export = scene.freeze("1h");
    scene.node.kill_agent();
    until("the agent's death thaws", || {
        (!scene.is_frozen()).then_some(())
    });
    scene.sh(&format!("kill -CONT {}", scene.shim));
    scene.node.start_agent();
    assert_eq!(scene.status(), "running");

    scene.sh(&format!("kill -STOP {}", scene.shim));
    sh(
        &scene.node,
        "skep volume export data --max-pause 50ms -o a.tar",
    )
    .fails_with("allow a longer pause");
}

#[test]
fn a_freeze_leaves_the_users_commands_working() {
    let scene = Scene::start("");
    let export = scene.freeze("1h");
    assert_eq!(scene.status(), "running");
    let exec = scene.spawn("exec app echo ran");
    scene.sh("touch copied; skep cp copied app:/data");
    assert!(scene.is_frozen() && exec.output().is_empty());
    scene.finish(&export);
    wait_for(&exec, "ran");
    assert!(
        !scene
            .sh("skep events --since 10m --until 0s")
            .contains("pause")
    );

    let export = scene.freeze("1h");
    let pause = scene.spawn("pause app");
    assert_eq!(scene.status(), "running");
    scene.finish(&export);
    wait_for(&pause, "app");
    scene.sh("skep volume export data -o a.tar");
    assert!(scene.is_frozen() && scene.status() == "paused");
    scene.sh("skep unpause app");

    for command in ["kill", "stop -t 0"] {
        let export = scene.freeze("1h");
        scene.sh(&format!("skep {command} app"));
        assert_eq!(scene.status(), "exited");
        scene.finish(&export);
        scene.sh("skep start app");
    }
}

#[test]
fn a_freeze_fails_no_health_check() {
    let scene = Scene::start(
        "--health-cmd true --health-interval 200ms --health-timeout 5s --health-retries 1",
    );
    let export = scene.freeze("1h");
    let start = Instant::now();
    until("a probe has timed out", || {
        (start.elapsed() > Duration::from_secs(6)).then_some(())
    });
    let log = || scene.sh("skep inspect -f '{{json .State.Health}}' app");
    let before = log();
    scene.finish(&export);
    until("probes continue", || (log() != before).then_some(()));
    assert!(
        !scene
            .sh("skep events --since 10m --until 0s")
            .contains("unhealthy")
    );
}

#[test]
fn changes_between_the_copy_and_the_freeze_are_exported() {
    let scene = Scene::start("");
    scene.sh("cd $V/data/_data; for f in mapped same holed short gone moved; do head -c 1M /dev/urandom > $f; done");
    let path = files_of(&scene.node, "data").join("mapped");
    let file = File::options().read(true).write(true).open(path).unwrap();
    // SAFETY: this maps a new page, at an address of the kernel's choice.
    let page = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            1,
            libc::PROT_WRITE,
            libc::MAP_SHARED,
            file.as_raw_fd(),
            0,
        )
    };
    assert_ne!(page, libc::MAP_FAILED);
    // SAFETY: the page stays mapped, and the file keeps its length.
    let store = |byte| unsafe { page.cast::<u8>().write_volatile(byte) };
    store(1);
    let start = Instant::now();
    until("the timestamps are trusted", || {
        (start.elapsed() > Duration::from_secs(2)).then_some(())
    });
    let export = scene.freeze("1h");
    store(2);
    scene.sh("cd $V/data/_data; touch -r same time; echo x 1<> same; touch -r time same
        fallocate -p -o 64K -l 512K holed; truncate -s 5 short; rm gone; echo x > new; mv moved there");
    scene.finish(&export);
    scene.sh("mkdir out; tar -xf a.tar -C out; diff -r out $V/data/_data");
}
