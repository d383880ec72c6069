//! Tests skep's extensions to Swarm services: devices, privileged mode, sticky placement for
//! volumes, start timeouts and dependencies. They use labels, so any client can set them.

use crate::placing::create;
use skep_tests::{Board, Client, Cluster, until, within};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// Timeout for detecting a device change. A node scans its devices every 10 seconds.
const PLUGGING: Duration = Duration::from_secs(60);
/// Timeout for a rollback. The stuck update fails after 10 seconds.
const ROLLING: Duration = Duration::from_secs(120);

/// A directory under `/dev` that contains a device on one node only.
pub(crate) struct Radio(PathBuf);

impl Radio {
    /// Adds the device to a node that has not started yet.
    pub(crate) fn plug_into(board: &mut Board) -> Self {
        let folder = PathBuf::from(format!("/dev/skep-test-{}", std::process::id()));
        fs::create_dir_all(&folder).expect("a folder for devices can be made");
        let place = folder.display();
        board.own_mounts(&format!(
            "mount -t tmpfs none {place} && mknod {place}/radio c 1 5"
        ));
        Self(folder)
    }

    fn device(&self) -> String {
        self.0.join("radio").display().to_string()
    }

    /// Runs a command in a container that mounts the directory at `/plugs`. The directory's
    /// contents are visible only on that node.
    fn run(&self, board: &Board, words: &[&str]) {
        let folder = format!("{}:/plugs", self.0.display());
        let run = ["run", "--rm", "-v", &folder, "busybox"];
        board.docker(&[&run[..], words].concat()).ok();
    }
}

impl Drop for Radio {
    fn drop(&mut self) {
        drop(fs::remove_dir(&self.0));
    }
}

/// Runs the scenarios of this module. Node 2 must have the device.
pub(crate) fn story(cluster: &Cluster, radio: &Radio) {
    tasks_follow_their_device(cluster, radio);
    tasks_stay_with_their_volumes(cluster);
    an_update_that_hangs_ends(cluster);
    a_service_waits_for_one_on_another_board(cluster);
}

fn tasks_follow_their_device(cluster: &Cluster, radio: &Radio) {
    let label = format!("skep.devices={}:/dev/radio", radio.device());
    create(&cluster[0], "x", 2, &["--label", &label]);
    assert_eq!(cluster.settled(0, "x", 2, &[]), [2, 2]);
    let container = cluster[2].docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    let read = "head -c 3 /dev/radio | wc -c";
    let ran = cluster[2].docker(&["exec", &container, "sh", "-c", read]);
    assert_eq!(ran.ok(), "3");

    radio.run(&cluster[2], &["rm", "/plugs/radio"]);
    let missing = format!("{} missing on 3 nodes", radio.device());
    within(PLUGGING, "its tasks wait for it to be plugged in", || {
        says(cluster, "x", &missing)
    });
    radio.run(&cluster[2], &["mknod", "/plugs/radio", "c", "1", "5"]);
    within(PLUGGING, "they are back where it is", || {
        (cluster.homes_from(0, "x") == [2, 2]).then_some(())
    });
    cluster[0].docker(&["service", "rm", "x"]).ok();

    let words = ["service", "create", "-d", "--name", "y", "--privileged"];
    let device = ["--device", &radio.device(), "busybox", "sleep", "1d"];
    let words = [&words[..], &device].concat();
    cluster[1].client(Client::Skep, &words).ok();
    assert_eq!(cluster.settled(0, "y", 1, &[]), [2]);
    let format = ["inspect", "-f", "{{.HostConfig.Privileged}}"];
    let container = cluster[2].docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    let told = cluster[2].docker(&[&format[..], &[&container]].concat());
    assert_eq!(told.ok(), "true");
    let device = radio.device();
    let less = ["service", "update", "-d", "--privileged=false"];
    let less = [&less[..], &["--device-rm", &device, "y"]].concat();
    cluster[1].client(Client::Skep, &less).ok();
    let labels = ["service", "inspect", "-f", "{{json .Spec.Labels}}", "y"];
    assert_eq!(cluster[0].docker(&labels).ok(), "{}");
    cluster[0].docker(&["service", "rm", "y"]).ok();
}

fn tasks_stay_with_their_volumes(cluster: &Cluster) {
    let flags = ["--label", "skep.sticky=true", "--mount"];
    let volume = ["type=volume,source=kept,target=/v"];
    let worker = ["--constraint", "node.role==worker"];
    create(
        &cluster[0],
        "x",
        1,
        &[&flags[..], &volume, &worker].concat(),
    );
    let homes = cluster.settled(0, "x", 1, &[]);
    let home = &cluster[homes[0]];
    let container = home.docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    home.docker(&["exec", &container, "touch", "/v/here"]).ok();
    let set = |to: &str| {
        let words = ["node", "update", "--availability", to, home.hostname()];
        cluster[0].docker(&words).ok();
    };
    set("drain");
    let waits = format!("its volumes are on {}: ", home.hostname());
    until("it waits for its node", || says(cluster, "x", &waits));
    set("active");
    assert_eq!(cluster.settled(0, "x", 1, &[]), homes);
    let container = home.docker(&["ps", "-q", "-n", "1"]).ok().to_owned();
    home.docker(&["exec", &container, "ls", "/v/here"]).ok();
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// The new task never becomes healthy. Docker would wait for it forever.
fn an_update_that_hangs_ends(cluster: &Cluster) {
    let pace = ["--update-monitor", "1s", "--rollback-monitor", "1s"];
    let flags = ["--label", "skep.start-timeout=10s"];
    create(&cluster[0], "x", 1, &[&flags[..], &pace].concat());
    cluster.settled(0, "x", 1, &[]);
    let words = ["service", "update", "-d", "--health-cmd", "false"];
    let period = ["--health-start-period", "1h", "--health-interval", "1s"];
    let action = ["--update-failure-action", "rollback", "x"];
    let update = [&words[..], &period, &action].concat();
    cluster[0].docker(&update).ok();
    let format = ["service", "inspect", "-f", "{{.UpdateStatus.State}}", "x"];
    within(ROLLING, "it is rolled back", || {
        (cluster[0].docker(&format).ok() == "rollback_completed").then_some(())
    });
    until("it says why", || {
        says(cluster, "x", "not up within its skep.start-timeout")
    });
    cluster[0].docker(&["service", "rm", "x"]).ok();
}

/// Neither service runs on the leader.
fn a_service_waits_for_one_on_another_board(cluster: &Cluster) {
    let on = |board: usize| format!("node.hostname==n{board}");
    let waits = ["--label", "skep.depends-on=y:healthy", "--constraint"];
    create(&cluster[0], "x", 1, &[&waits[..], &[&on(1)]].concat());
    let health = ["--health-cmd", "test -e /well", "--health-interval", "1s"];
    let there = ["--health-start-period", "1h", "--constraint", &on(2)];
    create(&cluster[0], "y", 1, &[&health[..], &there].concat());
    let label = "label=com.docker.swarm.service.name=y";
    let container = until("the other one is there", || {
        let listed = cluster[2].docker(&["ps", "-q", "--filter", label]);
        listed.lines().first().map(|id| (*id).to_owned())
    });
    until("it waits for its health", || {
        says(cluster, "x", "waits for service y to be healthy")
    });
    assert_eq!(cluster.live_on(1, "x"), 0);
    let well = ["exec", &container, "touch", "/well"];
    cluster[2].docker(&well).ok();
    assert_eq!(cluster.settled(0, "x", 1, &[]), [1]);
    cluster[0].docker(&["service", "rm", "x", "y"]).ok();
}

/// Returns `Some` if the error of one of the service's tasks contains `words`.
fn says(cluster: &Cluster, service: &str, words: &str) -> Option<()> {
    let ps = ["service", "ps", "--no-trunc", "--format", "{{.Error}}"];
    let told = cluster[0].docker(&[&ps[..], &[service]].concat());
    told.ok().contains(words).then_some(())
}
