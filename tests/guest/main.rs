//! skep on a whole operating system in QEMU: systemd, cgroup v2, NetworkManager.
//!
//! Run these with `tests/run guest`, which builds the disk first.

mod bare_switch;
mod cards;
mod clock;
mod floating;
mod from_compose;
mod kernel_panic;
mod os;
mod package;
mod pi5;
mod quickstart;
mod replication;
mod settings;
mod shutdown;
mod system;
mod upgrade;
mod watchdog;

use skep_tests::{GUEST_TIMEOUT, Guest, sample, within};

const MEMORY_LIMIT: u64 = 32 << 20;

/// Waits for the service to answer, and checks that its memory limit holds.
fn check_service(guest: &Guest) {
    within(GUEST_TIMEOUT, "the service answers", || {
        (guest.http_get(8080).out.trim() == "web 1").then_some(())
    });
    let limit = guest.ssh(
        "pid=$(skep inspect -f '{{.State.Pid}}' $(skep ps -q)) && \
         cat /sys/fs/cgroup$(cut -d: -f3 /proc/$pid/cgroup)/memory.max",
    );
    assert_eq!(limit.ok(), MEMORY_LIMIT.to_string());
}

/// Installs skep, and starts a swarm with one published service.
fn install_service(guest: &Guest) {
    guest.install(&["--limit-memory"]).ok();
    create_service(guest);
}

fn create_service(guest: &Guest) {
    guest.ssh("skep swarm init").ok();
    let image = sample("web1");
    guest.skep(&["load", "-i", image.to_str().unwrap()]).ok();
    let create = "skep service create -d --name web -p 8080:8000 --limit-memory";
    guest.ssh(&format!("{create} {MEMORY_LIMIT} web:1")).ok();
    check_service(guest);
}

#[test]
fn an_installed_service_answers_again_after_a_reboot() {
    let mut guest = Guest::start();
    for (command, expected) in [
        ("stat -fc %T /sys/fs/cgroup", "cgroup2fs"),
        ("findmnt -no FSTYPE /boot/firmware", "vfat"),
        ("nmcli -g GENERAL.STATE device show eth0", "100 (connected)"),
    ] {
        assert_eq!(guest.ssh(command).ok(), expected);
    }

    install_service(&guest);
    let node = "skep node ls --format '{{.ID}} {{.Status}} {{.ManagerStatus}}'";
    let node_before = guest.ssh(node);

    guest.reboot();
    check_service(&guest);
    assert_eq!(guest.ssh(node).ok(), node_before.ok());
    guest.ssh("grep -w cgroup_enable=memory /proc/cmdline").ok();
    let restarts = guest.ssh("systemctl show -P NRestarts skep");
    assert_eq!(restarts.ok(), "0", "the agent crashed during the boot");
}

#[test]
fn containers_start_as_under_runc_on_cgroup_v2() {
    let guest = Guest::start();
    guest.install(&[]).ok();
    let image = sample("busybox");
    guest.skep(&["load", "-i", image.to_str().unwrap()]).ok();
    skep_tests::check_runtime(&|script| guest.ssh(script), "/var/tmp");
}

/// The file is a mounted symlink, which the guest's older kernel must allow too.
#[test]
fn a_catalogue_config_is_updated_and_signalled_through_an_init() {
    let guest = Guest::start();
    guest.install(&[]).ok();
    guest.ssh("skep swarm init").ok();
    let image = sample("busybox");
    guest.skep(&["load", "-i", image.to_str().unwrap()]).ok();
    let template = r#"{{range nodes}}rack {{index .Meta "rack"}}{{end}}"#;
    let create = "skep config create --template-driver catalog racks -";
    guest.ssh(&format!("echo '{template}' | {create}")).ok();
    let script = r#"trap "cat /racks" HUP; while :; do sleep 1; done"#;
    let create = "skep service create -q --name reader --init --config racks -l skep.reload=HUP";
    guest
        .ssh(&format!("{create} busybox sh -c '{script}'"))
        .ok();
    let label = "skep node update --label-add rack=7 $(skep node ls -q)";
    guest.ssh(label).ok();
    within(GUEST_TIMEOUT, "the task prints the new file", || {
        let logs = guest.ssh("skep service logs reader");
        logs.out.contains("rack 7").then_some(())
    });
}
