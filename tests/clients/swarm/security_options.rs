//! Tests the configuration of a service's container, as seen from inside it.

use super::services::with_both_clients;
use skep_tests::until;

/// The service spec sets neither a health check nor volumes.
#[test]
fn tasks_inherit_the_health_check_and_volumes_of_the_image() {
    with_both_clients(|session| {
        let source = session.unique_name("made");
        let line = "mkdir /kept; echo here >/kept/it";
        session
            .run(&["run", "--name", &source, "busybox", "sh", "-c", line])
            .ok();
        let tar = session.node.dir().join("made.tar");
        let tar = tar.to_string_lossy();
        session.run(&["export", "-o", &tar, &source]).ok();
        session.run(&["rm", &source]).ok();
        let check = "HEALTHCHECK --start-period=1h --start-interval=100ms --interval=100ms \
                     CMD test -e /well";
        let args = ["import", "-c", check, "-c", "VOLUME /kept", &tar, "made:1"];
        session.run(&args).ok();
        let args = "service create -d -q --no-resolve-image --name x --stop-signal KILL made:1 \
                     sleep 1d";
        session
            .run(&args.split_whitespace().collect::<Vec<_>>())
            .ok();
        session.wait_for_task_states("Starting");
        assert_eq!(session.exec_sh("cat /kept/it && touch /well").ok(), "here");
        session.wait_for_task_states("Running");
        let volumes = || session.run(&["volume", "ls", "-q"]).lines().len();
        assert_eq!(volumes(), 1);
        session.run(&["service", "scale", "-d", "x=0"]).ok();
        until("its volume is gone with it", || {
            (volumes() == 0).then_some(())
        });
    });
}

/// Task containers are created by different code than standalone containers, but the same
/// restrictions must apply.
#[test]
fn service_security_options_apply_to_its_container() {
    with_both_clients(|session| {
        let flags = "--init --read-only --group 7 --cap-add NET_ADMIN --cap-drop MKNOD \
                     --ulimit nofile=99:100 --sysctl net.ipv4.ip_unprivileged_port_start=80 \
                     --health-interval 1h --health-start-period 1h --health-start-interval 50ms \
                     --stop-signal KILL";
        // Ten probes would take 50 seconds at the default start interval.
        let probe = "echo >>/dev/shm/n; test $(wc -l </dev/shm/n) -ge 10";
        let flags = flags.split_whitespace().chain(["--health-cmd", probe]);
        session.create_service(&flags.collect::<Vec<_>>(), &["sleep", "1d"]);
        let id = session.wait_for_container();
        let health = ["inspect", "--format", "{{.State.Health.Status}}", &id];
        until("the tenth probe finds it healthy", || {
            (session.run(&health).out.trim() == "healthy").then_some(())
        });
        let output = session.exec_sh(
            "tr '\\0' ' ' </proc/1/cmdline; echo; touch /x 2>&1; \
             grep 'open files' /proc/1/limits | tr -s ' '; \
             cat /proc/sys/net/ipv4/ip_unprivileged_port_start; \
             grep -E '^(Groups|CapBnd)' /proc/1/status",
        );
        let lines = output.lines();
        let [init, root, files, port, groups, capabilities] = lines[..] else {
            panic!("{output}");
        };
        assert!(init.contains("docker-init"), "{output}");
        assert!(root.contains("Read-only file system"), "{output}");
        assert!(files.contains(" 99 100 "), "{output}");
        assert_eq!(port, "80", "{output}");
        assert!(
            groups.split_whitespace().any(|group| group == "7"),
            "{output}"
        );
        // Docker's default set, plus NET_ADMIN and minus MKNOD.
        assert!(capabilities.ends_with("00000000a00435fb"), "{output}");
    });
}
