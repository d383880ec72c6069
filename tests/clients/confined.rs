//! Tests the configuration of a service's container, as seen from inside it.

use crate::services::by_both;
use skep_tests::until;

/// The service spec sets neither a health check nor volumes.
#[test]
fn tasks_inherit_the_health_check_and_volumes_of_the_image() {
    by_both(|told| {
        let made = told.name("made");
        let line = "mkdir /kept; echo here >/kept/it";
        told.say(&["run", "--name", &made, "busybox", "sh", "-c", line])
            .ok();
        let tar = told.board.folder().join("made.tar");
        let tar = tar.to_string_lossy();
        told.say(&["export", "-o", &tar, &made]).ok();
        told.say(&["rm", &made]).ok();
        let check = "HEALTHCHECK --start-period=1h --start-interval=100ms --interval=100ms \
                     CMD test -e /well";
        let words = ["import", "-c", check, "-c", "VOLUME /kept", &tar, "made:1"];
        told.say(&words).ok();
        let words = "service create -d -q --no-resolve-image --name x --stop-signal KILL made:1 \
                     sleep 1d";
        told.say(&words.split_whitespace().collect::<Vec<_>>()).ok();
        told.task_state("Starting");
        assert_eq!(told.inside("cat /kept/it && touch /well").ok(), "here");
        told.task_state("Running");
        let volumes = || told.say(&["volume", "ls", "-q"]).lines().len();
        assert_eq!(volumes(), 1);
        told.say(&["service", "scale", "-d", "x=0"]).ok();
        until("its volume is gone with it", || {
            (volumes() == 0).then_some(())
        });
    });
}

/// Task containers are created by different code than standalone containers, but the same
/// restrictions must apply.
#[test]
fn service_security_options_apply_to_its_container() {
    by_both(|told| {
        let flags = "--init --read-only --group 7 --cap-add NET_ADMIN --cap-drop MKNOD \
                     --ulimit nofile=99:100 --sysctl net.ipv4.ip_unprivileged_port_start=80 \
                     --health-interval 1h --health-start-period 1h --health-start-interval 50ms \
                     --stop-signal KILL";
        // Ten probes would take 50 seconds at the default start interval.
        let probe = "echo >>/dev/shm/n; test $(wc -l </dev/shm/n) -ge 10";
        let flags = flags.split_whitespace().chain(["--health-cmd", probe]);
        told.creates(&flags.collect::<Vec<_>>(), &["sleep", "1d"]);
        let id = told.container();
        let health = ["inspect", "--format", "{{.State.Health.Status}}", &id];
        until("the tenth probe finds it healthy", || {
            (told.say(&health).out.trim() == "healthy").then_some(())
        });
        let ran = told.inside(
            "tr '\\0' ' ' </proc/1/cmdline; echo; touch /x 2>&1; \
             grep 'open files' /proc/1/limits | tr -s ' '; \
             cat /proc/sys/net/ipv4/ip_unprivileged_port_start; \
             grep -E '^(Groups|CapBnd)' /proc/1/status",
        );
        let lines = ran.lines();
        let [init, root, files, port, groups, capabilities] = lines[..] else {
            panic!("{ran}");
        };
        assert!(init.contains("docker-init"), "{ran}");
        assert!(root.contains("Read-only file system"), "{ran}");
        assert!(files.contains(" 99 100 "), "{ran}");
        assert_eq!(port, "80", "{ran}");
        assert!(groups.split_whitespace().any(|of| of == "7"), "{ran}");
        // Docker's default set, plus NET_ADMIN and minus MKNOD.
        assert!(capabilities.ends_with("00000000a00435fb"), "{ran}");
    });
}
