//! `fleet set-clock` on a machine of its own, whose clock a test may set.

use skep_tests::{GUEST_TIMEOUT, Guest, sample, within};

/// Leaves the machine as a board without internet boots: with a saved time, half a year ago.
const FALL_BEHIND: &str = "sudo sh -ec '
    systemctl stop skep
    systemctl stop systemd-timesyncd || true
    touch /etc/fake-hwclock.data
    date -s \"183 days ago\"
    rm -f /run/skep/clock
    systemctl start skep'";

#[test]
fn a_board_takes_the_laptops_time_and_then_runs_its_scheduled_job() {
    let guest = Guest::start();
    guest.install(&[]).ok();
    guest.ssh(FALL_BEHIND).ok();
    guest.ssh("skep swarm init").ok();
    let image = sample("busybox");
    guest.skep(&["load", "-i", image.to_str().unwrap()]).ok();
    let job = "--name tick --mode replicated-job -l 'skep.schedule=* * * * *' busybox date +%s";
    guest.ssh(&format!("skep service create -d {job}")).ok();
    within(GUEST_TIMEOUT, "status names the clock and the job", || {
        let status = guest.skep(&["status"]).out;
        (status.contains("6 months behind") && status.contains("tick cannot run")).then_some(())
    });

    let set = guest.skep(&["fleet", "set-clock"]);
    assert!(set.ok().contains("set. It was 6 months behind"), "{set}");
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let is_now = |line: &str| {
        line.parse::<u64>()
            .is_ok_and(|time| time.abs_diff(now) < 600)
    };
    assert!(is_now(guest.ssh("date +%s").ok()));
    assert!(is_now(
        guest.ssh("cat /sys/class/rtc/rtc0/since_epoch").ok()
    ));
    within(GUEST_TIMEOUT, "the job has run", || {
        let log = guest.ssh("skep service logs --raw tick").out;
        log.lines().any(is_now).then_some(())
    });
    let status = guest.skep(&["status"]);
    assert!(!status.ok().contains("clock"), "{status}");
}
