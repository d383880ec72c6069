//! Containers get their stop signal and grace period at every shutdown.

use skep_tests::{GUEST_TIMEOUT, Guest, sample, within};

/// Waits until PostgreSQL has started `starts` times, and returns its log.
fn wait_for_starts(guest: &Guest, starts: usize) -> String {
    within(GUEST_TIMEOUT, "PostgreSQL accepts connections", || {
        let log = guest.ssh("skep logs db 2>&1").out;
        (log.matches("ready to accept connections").count() == starts).then_some(log)
    })
}

#[test]
fn postgres_shuts_down_cleanly_with_and_without_the_agent() {
    let mut guest = Guest::start();
    guest.install(&[]).ok();
    let image = sample("postgres");
    guest.skep(&["load", "-i", image.to_str().unwrap()]).ok();
    guest.ssh("echo secret > password").ok();
    let run = "skep run -d --name db --restart unless-stopped --user 1000:1000 \
               --stop-signal INT --stop-timeout 60 -v $PWD/password:/run/secrets/password:ro \
               postgres:sample db";
    guest.ssh(run).ok();
    wait_for_starts(&guest, 1);

    guest.ssh("sudo systemctl stop skep").ok();
    guest.power_cycle();
    wait_for_starts(&guest, 2);
    guest.reboot();
    let log = wait_for_starts(&guest, 3);
    // SIGINT asks for a fast shutdown. systemd's own SIGTERM would ask for a smart one.
    assert_eq!(
        log.matches("received fast shutdown request").count(),
        2,
        "{log}"
    );
    assert_eq!(
        log.matches("database system is shut down").count(),
        2,
        "{log}"
    );
    assert!(!log.contains("not properly shut down"), "{log}");
}
