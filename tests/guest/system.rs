//! A service keeps running while an operator changes the system around it.

use crate::{check_service, install_service};
use skep_tests::{GUEST_TIMEOUT, Guest, Node, within};

type Step = (&'static str, fn(&Guest));

const TASK_PID: &str = "skep inspect -f '{{.State.Pid}}' $(skep ps -q)";

#[test]
fn a_service_outlasts_changes_to_the_system() {
    let guest = Guest::start();
    install_service(&guest);
    let pid = guest.ssh(TASK_PID);
    check_kernel_limits(&guest);
    let steps: [Step; 7] = [
        ("a second install", upgrade),
        ("clock jumps", clock_jumps),
        ("a restart of NetworkManager", restart_network_manager),
        ("systemd-resolved", switch_to_resolved),
        ("an NFS volume", nfs),
        ("elections under netem", netem),
        ("firewalld", firewalld),
    ];
    for (name, step) in steps {
        eprintln!("-- {name}");
        step(&guest);
        check_service(&guest);
        assert_eq!(
            guest.ssh(TASK_PID).ok(),
            pid.ok(),
            "{name} restarted the task"
        );
    }

    let error =
        "mount -o remount,errors=remount-ro / && echo x > /sys/fs/ext4/vda2/trigger_fs_error";
    guest.ssh(&format!("sudo sh -c '{error}'")).ok();
    let doctor = guest.ssh("skep doctor");
    assert!(
        doctor.code == 1 && doctor.out.contains("is read-only"),
        "{doctor}"
    );
}

/// The guest boots with the kernel's defaults: 1,024 neighbours and 128 inotify instances.
fn check_kernel_limits(guest: &Guest) {
    for (path, expected) in [
        ("net/ipv4/neigh/default/gc_thresh3", "65536"),
        ("net/ipv6/neigh/default/gc_thresh3", "65536"),
        ("net/netfilter/nf_conntrack_max", "65536"),
        ("fs/inotify/max_user_instances", "1024"),
    ] {
        let value = guest.ssh(&format!("cat /proc/sys/{path}"));
        assert_eq!(value.ok(), expected, "{path}");
    }
}

fn upgrade(guest: &Guest) {
    guest.install(&[]).ok();
    let journal = guest.ssh("sudo journalctl -b --no-pager");
    for noise in ["left-over process", "unrecognized mount option"] {
        assert!(!journal.ok().contains(noise), "the journal has {noise:?}");
    }
}

fn clock_jumps(guest: &Guest) {
    for jump in ["+30 days", "-60 days", "+30 days"] {
        guest.ssh(&format!("sudo date -s '{jump}' && sleep 3")).ok();
        guest
            .ssh(&format!(
                "skep service update -d --label-add 'jump={jump}' web"
            ))
            .ok();
    }
}

fn restart_network_manager(guest: &Guest) {
    // What netplan writes for a profile that matches every Ethernet device, and what a boot runs.
    let manage_all = "printf '[device-all]\\nmatch-device=type:ethernet,type:veth\\nmanaged=1\\n' | \
                      sudo tee /etc/NetworkManager/conf.d/all.conf && \
                      sudo systemd-tmpfiles --create skep-veths.conf";
    guest.ssh(manage_all).ok();
    guest
        .ssh("sudo systemctl restart NetworkManager && nm-online -q -t 120")
        .ok();
    let states = guest.ssh("nmcli -t -f DEVICE,STATE device | grep ^veth | cut -d: -f2 | sort -u");
    assert_eq!(states.ok(), "unmanaged");
}

/// Switches to systemd-resolved, whose stub at 127.0.0.53 is unreachable from a bridged container.
fn switch_to_resolved(guest: &Guest) {
    guest.ssh("skep run -d --name lookup web:1").ok();
    // Not `resolvectl dns`: NetworkManager overwrites a link's servers once it notices the service.
    let switch = "echo DNS=10.77.0.53 >> /etc/systemd/resolved.conf && \
                  systemctl restart systemd-resolved && \
                  ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf";
    guest.ssh(&format!("sudo sh -c '{switch}'")).ok();
    within(
        GUEST_TIMEOUT,
        "the container has the upstream resolver",
        || {
            guest
                .ssh("grep -q 10.77.0.53 /run/systemd/resolve/resolv.conf")
                .ok();
            let file = guest.ssh("skep exec lookup cat /etc/resolv.conf");
            file.ok().contains("nameserver 10.77.0.53").then_some(())
        },
    );
    guest.ssh("skep rm -f lookup").ok();
}

/// Mounts an NFS volume from a server whose name avahi resolves.
fn nfs(guest: &Guest) {
    let serve = "mkdir /srv/nas && echo hello > /srv/nas/file && \
                 echo \"/srv/nas *(ro,fsid=0,no_subtree_check)\" > /etc/exports && systemctl start nfs-server";
    guest.ssh(&format!("sudo sh -c '{serve}'")).ok();
    guest.ssh("skep volume create -o type=nfs -o o=addr=raspberrypi.local,nfsvers=4,ro -o device=:/ nas").ok();
    let read = guest.ssh("skep run --rm -v nas:/nas --entrypoint cat web:1 /nas/file");
    assert_eq!(read.ok(), "hello");
}

fn netem(guest: &Guest) {
    let token = guest.ssh("skep swarm join-token -q manager");
    let address = guest.ssh("skep info -f '{{.Swarm.NodeAddr}}'");
    let managers = ["m1", "m2"].map(|name| Node::start_in(guest.lan(), name));
    for manager in &managers {
        let join = ["swarm", "join", "--availability", "drain", "--token"];
        manager
            .skep(&[&join[..], &[token.ok(), address.ok()]].concat())
            .ok();
    }
    let shape = |rules: &str| format!("sudo tc qdisc replace dev eth0 root netem {rules}");
    let bad = shape("delay 100ms 200ms loss 4%");
    let dead = shape("loss 100%");
    std::thread::scope(|scope| {
        let stalls = scope.spawn(|| {
            let script = format!(
                "for s in 2 3 3; do {bad}; sleep 12; {dead}; sleep $s; done; sudo tc qdisc del dev eth0 root"
            );
            guest.ssh(&script).ok();
        });
        for n in (0..).take_while(|_| !stalls.is_finished()) {
            let label = format!("write={n}");
            managers[n % 2]
                .skep(&["node", "update", "--label-add", &label, "m1"])
                .ok();
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
    });
    for manager in &managers {
        guest
            .ssh(&format!("skep node demote {}", manager.hostname()))
            .ok();
    }
    within(GUEST_TIMEOUT, "the guest manages alone", || {
        (guest.ssh("skep info -f '{{.Swarm.Managers}}'").out.trim() == "1").then_some(())
    });
}

fn firewalld(guest: &Guest) {
    guest
        .ssh("sudo systemctl start firewalld && sudo firewall-cmd --state")
        .ok();
    check_service(guest);
    guest.ssh("sudo firewall-cmd --reload").ok();
}
