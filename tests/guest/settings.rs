//! Checks each row of the table "What a card changes" in `docs/reference/fleet.md`, on a board that has
//! booted again since it was set up.

use skep_tests::{GUEST_TIMEOUT, Guest, System, sample, within};

/// Not in any command line or file of the guest: the shell there puts it together.
const SECRET: &str = "$(echo swap-canary | tr a-z A-Z)";

pub(crate) fn check(guest: &Guest, system: System) {
    let output_of = |command: &str| guest.ssh(&format!("PATH=$PATH:/usr/sbin; {command}"));
    for (command, expected) in [
        ("cat /proc/cmdline", "cgroup_enable=memory"),
        ("systemctl show -P RuntimeWatchdogUSec", "1min"),
        ("sysctl kernel.panic", "= 10"),
        ("sysctl kernel.panic_on_oops", "= 1"),
        ("sysctl kernel.panic_on_rcu_stall", "= 1"),
        ("sudo NetworkManager --print-config", "wifi.powersave=2"),
        ("sudo NetworkManager --print-config", "interface-name:veth"),
        (
            "cat /sys/fs/cgroup/system.slice/skep.service/memory.swap.max",
            "0",
        ),
        ("id -nG", "docker"),
    ] {
        let output = output_of(command);
        assert!(output.ok().contains(expected), "{output}");
    }
    within(GUEST_TIMEOUT, "multicast leaves from the lease", || {
        let route = output_of("ip route get 239.255.255.250");
        route.out.contains("src 10.77.0.100").then_some(())
    });
    if system == System::Trixie {
        assert!(
            !output_of("ip -4 address show eth0")
                .ok()
                .contains("169.254.")
        );
        check_swap(guest);
    }
}

/// Pushes all that it can into the swap file, and searches that.
fn check_swap(guest: &Guest) {
    guest.put_file(&sample("busybox"), "busybox.tar");
    let create = "skep service create -q --name holder --secret token \
        --constraint node.role==manager busybox sleep 1d";
    guest
        .ssh(&format!(
            "skep load -qi busybox.tar && echo {SECRET} | skep secret create token - && {create}"
        ))
        .ok();
    // The kernel may try for minutes to reclaim more than there is.
    let reclaim = "for unit in skep NetworkManager; do echo 300M swappiness=200 | \
        sudo timeout 20 tee /sys/fs/cgroup/system.slice/$unit.service/memory.reclaim; \
        done; sudo systemctl start zram-writeback; sync";
    guest.ssh(reclaim).ok();
    let count = |text: &str| {
        let search =
            format!("sudo dd if=/var/swap bs=1M iflag=direct status=none | grep -ac \"{text}\"");
        guest
            .ssh(&search)
            .out
            .trim()
            .parse::<u32>()
            .expect("a count")
    };
    assert!(
        count("org.freedesktop.NetworkManager") > 0,
        "nothing was swapped"
    );
    assert_eq!(count(SECRET), 0);
    assert_eq!(count("BEGIN PRIVATE KEY"), 0);
}
