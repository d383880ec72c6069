//! Tests skep's extensions to Swarm services: devices, privileged mode, sticky placement for
//! volumes, start timeouts and dependencies. They use labels, so any client can set them.

use super::placement::create_service;
use skep_tests::{Client, Cluster, Node, until, within};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for detecting a device change. A node scans its devices every 10 seconds.
const HOTPLUG_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a rollback. The stuck update fails after 10 seconds.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(120);

/// A directory under `/dev` that contains a device on one node only.
pub(crate) struct FakeDevice {
    path: PathBuf,
}

impl FakeDevice {
    /// Adds the device to a node that has not started yet.
    pub(crate) fn plug_into(node: &mut Node) -> Self {
        let pid = std::process::id();
        let dir = PathBuf::from(format!("/dev/skep-test-{pid}-{}", node.hostname()));
        fs::create_dir_all(&dir).expect("create the device directory");
        let mount_point = dir.display();
        node.set_private_mounts(&format!(
            "mount -t tmpfs none {mount_point} && mknod {mount_point}/radio c 1 5"
        ));
        Self { path: dir }
    }

    fn path(&self) -> String {
        self.path.join("radio").display().to_string()
    }

    /// Runs a command in a container that mounts the directory at `/plugs`. The directory's
    /// contents are visible only on that node.
    fn run(&self, node: &Node, args: &[&str]) {
        let dir = format!("{}:/plugs", self.path.display());
        let run = ["run", "--rm", "-v", &dir, "busybox"];
        node.docker(&[&run[..], args].concat()).ok();
    }
}

impl Drop for FakeDevice {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.path));
    }
}

#[test]
fn a_task_follows_a_device_that_returns_under_another_number() {
    let mut node = Node::start("hub");
    node.stop_agent();
    let fake_device = FakeDevice::plug_into(&mut node);
    node.start_agent();
    node.load("busybox");
    node.skep(&["swarm", "init"]).ok();
    let label = format!("skep.devices={}:/dev/radio", fake_device.path());
    create_service(&node, "x", 1, &["--label", &label]);
    let wait_for_minor = |minor: &str| {
        within(
            HOTPLUG_TIMEOUT,
            &format!("the task has device {minor}"),
            || {
                let shown = node.skep(&["exec", "x.1", "stat", "-c", "%T", "/dev/radio"]);
                (shown.out.trim() == minor).then_some(())
            },
        );
    };
    wait_for_minor("5");
    let replace = "mknod /plugs/new c 1 3 && mv /plugs/new /plugs/radio";
    fake_device.run(&node, &["sh", "-c", replace]);
    wait_for_minor("3");
}

/// Runs the scenarios of this module. Node 2 must have the device.
pub(crate) fn run_scenarios(cluster: &Cluster, fake_device: &FakeDevice) {
    tasks_follow_their_device(cluster, fake_device);
    tasks_stay_with_their_volumes(cluster);
    stuck_update_times_out(cluster);
    service_waits_for_remote_dependency(cluster);
}

fn tasks_follow_their_device(cluster: &Cluster, fake_device: &FakeDevice) {
    let label = format!("skep.devices={}:/dev/radio", fake_device.path());
    create_service(&cluster[0], "x", 2, &["--label", &label]);
    assert_eq!(cluster.wait_for_tasks(0, "x", 2, &[]), [2, 2]);
    let container = cluster[2].docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    let read = "head -c 3 /dev/radio | wc -c";
    let output = cluster[2].docker(&["exec", &container, "sh", "-c", read]);
    assert_eq!(output.ok(), "3");

    fake_device.run(&cluster[2], &["rm", "/plugs/radio"]);
    let missing = format!("{} missing on 3 nodes", fake_device.path());
    within(
        HOTPLUG_TIMEOUT,
        "its tasks wait for it to be plugged in",
        || find_task_error(cluster, "x", &missing),
    );
    fake_device.run(&cluster[2], &["mknod", "/plugs/radio", "c", "1", "5"]);
    within(HOTPLUG_TIMEOUT, "they are back where it is", || {
        (cluster.task_nodes(0, "x") == [2, 2]).then_some(())
    });
    cluster[0].docker(&["service", "rm", "x"]).ok();

    let args = ["service", "create", "-d", "--name", "y", "--privileged"];
    let device = ["--device", &fake_device.path(), "busybox", "sleep", "1d"];
    let args = [&args[..], &device].concat();
    cluster[1].client(Client::Skep, &args).ok();
    assert_eq!(cluster.wait_for_tasks(0, "y", 1, &[]), [2]);
    let format = ["inspect", "-f", "{{.HostConfig.Privileged}}"];
    let container = cluster[2].docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    let inspected = cluster[2].docker(&[&format[..], &[&container]].concat());
    assert_eq!(inspected.ok(), "true");
    let device = fake_device.path();
    let revoke = ["service", "update", "-d", "--privileged=false"];
    let revoke = [&revoke[..], &["--device-rm", &device, "y"]].concat();
    cluster[1].client(Client::Skep, &revoke).ok();
    let labels = ["service", "inspect", "-f", "{{json .Spec.Labels}}", "y"];
    assert_eq!(cluster[0].docker(&labels).ok(), "{}");
    cluster[0].docker(&["service", "rm", "y"]).ok();
}

fn tasks_stay_with_their_volumes(cluster: &Cluster) {
    let flags = ["--label", "skep.sticky=true", "--mount"];
    let volume = ["type=volume,source=kept,target=/v"];
    // On a slow machine, the autopilot has promoted both workers by now.
    let follower = ["--constraint", "node.hostname!=n0"];
    create_service(
        &cluster[0],
        "x",
        1,
        &[&flags[..], &volume, &follower].concat(),
    );
    let placement = cluster.wait_for_tasks(0, "x", 1, &[]);
    let node = &cluster[placement[0]];
    let container = node.docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    node.docker(&["exec", &container, "touch", "/v/here"]).ok();
    let set = |to: &str| {
        let args = ["node", "update", "--availability", to, node.hostname()];
        cluster[0].docker(&args).ok();
    };
    set("drain");
    let waits = format!("its volumes are on {}: ", node.hostname());
    until("it waits for its node", || {
        find_task_error(cluster, "x", &waits)
    });
    set("active");
    assert_eq!(cluster.wait_for_tasks(0, "x", 1, &[]), placement);
    let container = node.docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    node.docker(&["exec", &container, "ls", "/v/here"]).ok();
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// The new task never becomes healthy. Docker would wait for it forever.
fn stuck_update_times_out(cluster: &Cluster) {
    let monitor = ["--update-monitor", "1s", "--rollback-monitor", "1s"];
    let flags = ["--label", "skep.start-timeout=10s"];
    create_service(&cluster[0], "x", 1, &[&flags[..], &monitor].concat());
    cluster.wait_for_tasks(0, "x", 1, &[]);
    let args = ["service", "update", "-d", "--health-cmd", "false"];
    let period = ["--health-start-period", "1h", "--health-interval", "1s"];
    let action = ["--update-failure-action", "rollback", "x"];
    let update = [&args[..], &period, &action].concat();
    cluster[0].docker(&update).ok();
    let format = ["service", "inspect", "-f", "{{.UpdateStatus.State}}", "x"];
    within(ROLLBACK_TIMEOUT, "it is rolled back", || {
        (cluster[0].docker(&format).ok() == "rollback_completed").then_some(())
    });
    until("it says why", || {
        find_task_error(cluster, "x", "not up within its skep.start-timeout")
    });
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// Neither service runs on the leader.
fn service_waits_for_remote_dependency(cluster: &Cluster) {
    let on = |node: usize| format!("node.hostname==n{node}");
    let waits = ["--label", "skep.depends-on=y:healthy", "--constraint"];
    create_service(&cluster[0], "x", 1, &[&waits[..], &[&on(1)]].concat());
    let health = ["--health-cmd", "test -e /well", "--health-interval", "1s"];
    let flags = ["--health-start-period", "1h", "--constraint", &on(2)];
    create_service(&cluster[0], "y", 1, &[&health[..], &flags].concat());
    let label = "label=com.docker.swarm.service.name=y";
    let container = until("the other one is there", || {
        let listed = cluster[2].docker(&["ps", "-q", "--filter", label]);
        listed.lines().first().map(|id| (*id).to_owned())
    });
    until("it waits for its health", || {
        find_task_error(cluster, "x", "waits for service y to be healthy")
    });
    assert_eq!(cluster.container_count(1, "x"), 0);
    let make_healthy = ["exec", &container, "touch", "/well"];
    cluster[2].docker(&make_healthy).ok();
    assert_eq!(cluster.wait_for_tasks(0, "x", 1, &[]), [1]);
    cluster[0].docker(&["service", "rm", "x", "y"]).ok();
}

/// Returns `Subset` if the error of one of the service's tasks contains `text`.
fn find_task_error(cluster: &Cluster, service: &str, text: &str) -> Option<()> {
    let ps = ["service", "ps", "--no-trunc", "--format", "{{.Error}}"];
    let output = cluster[0].docker(&[&ps[..], &[service]].concat());
    output.ok().contains(text).then_some(())
}
