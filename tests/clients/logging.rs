//! Tests container logs: local storage and forwarding to log servers.

use crate::both_clients::Session;
use crate::containers::{COUNTER_SCRIPT, with_both_clients};
use serde_json::json;
use skep_tests::{Client, Lan, Node, until};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn logs_honor_read_flags_and_driver_options() {
    with_both_clients(|session| {
        // Sleep between writes, because stdout and stderr are not ordered relative to each other.
        let line = "echo two >&2; sleep 0.3; echo one; sleep 0.3; echo three";
        let name = session.run_detached(
            "talker",
            &["--label", "who=me", "--log-opt", "labels=who"],
            line,
        );
        // `logs -f` follows until the container exits.
        assert_eq!(
            session.run(&["logs", "-f", &name]).lines(),
            ["one", "three"]
        );
        session.run(&["wait", &name]).ok();
        let logs = session.run(&["logs", &name]);
        assert_eq!(
            (logs.lines(), logs.err.trim()),
            (vec!["one", "three"], "two"),
            "{logs}"
        );
        assert_eq!(session.run(&["logs", "--tail", "1", &name]).ok(), "three");
        let stamped = session.run(&["logs", "-t", "-n", "1", &name]);
        let (time, text) = stamped.ok().split_once(' ').expect("a time");
        assert!(
            time.ends_with('Z') && time.len() == 30 && text == "three",
            "{stamped}"
        );
        assert_eq!(session.run(&["logs", "--since", time, &name]).ok(), "three");
        let early = session.run(&["logs", "--until", "2001-01-01T00:00:00Z", &name]);
        assert_eq!((early.ok(), early.err.as_str()), ("", ""));
        assert_eq!(
            session.run(&["logs", "--details", "-n", "1", &name]).ok(),
            "who=me three"
        );
        session.force_remove(&name);

        // Rotation with two files of 10 kB each keeps the last lines and drops the first.
        let ring = ["--log-opt", "max-size=10k", "--log-opt", "max-file=2"];
        let line = "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); echo line $i; done";
        let name = session.run_detached("ring", &ring, line);
        session.run(&["wait", &name]).ok();
        let logs = session.run(&["logs", &name]);
        let lines = logs.lines();
        assert_eq!(lines.last(), Some(&"line 5000"), "{logs}");
        assert!((100..4_000).contains(&lines.len()), "{} lines", lines.len());
        session.force_remove(&name);

        let name = session.run_detached("local", &["--log-driver", "local"], "echo kept");
        session.run(&["wait", &name]).ok();
        assert_eq!(session.run(&["logs", &name]).ok(), "kept");
        session.force_remove(&name);

        let name = session.run_detached("silent", &["--log-driver", "none"], "echo x");
        session
            .run(&["logs", &name])
            .fails_with("configured logging driver does not support reading");
        session.force_remove(&name);
        let args = ["run", "-d", "--log-opt", "nosuch=1", "busybox", "true"];
        session
            .run(&args)
            .exits(125)
            .fails_with("unknown log opt 'nosuch'");
    });
}

/// The test itself acts as syslog and journald. Forwarded lines also remain readable with `logs`.
#[test]
fn log_servers_get_every_line() {
    const JOURNAL: &str = "/run/systemd/journal";
    let mut node = Node::prepare(&Arc::new(Lan::new()), "one");
    let dir = node.dir().join("journal");
    fs::create_dir_all(&dir).expect("a folder");
    node.set_private_mounts(&format!(
        "mkdir -p {JOURNAL} && mount --bind {} {JOURNAL}",
        dir.display()
    ));
    let journal = dir.join("socket");
    let syslog = dir.join("syslog");
    let [journald, syslogd] = [&journal, &syslog].map(|path| {
        let server = UnixDatagram::bind(path).expect("a socket");
        let timeout = Some(Duration::from_secs(60));
        server.set_read_timeout(timeout).expect("a limit");
        server
    });
    let next = |server: &UnixDatagram| {
        let mut message = vec![0; 64 << 10];
        let length = server.recv(&mut message).expect("a message comes");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    node.start_agent();
    node.load("busybox");
    let address = format!("syslog-address=unixgram://{}", syslog.display());
    let line = "echo out; sleep 0.3; echo err >&2";
    Session::with_both_clients(&node, |session| {
        let driver = ["--log-driver", "syslog", "--log-opt", &address];
        let tag = ["--log-opt", "tag={{.Name}}/{{.ImageName}}"];
        let form = ["--log-opt", "syslog-format=rfc5424", "--log-opt"];
        let flags = [&driver[..], &tag, &form, &["syslog-facility=local0"]].concat();
        let name = session.run_detached("syslogs", &flags, line);
        for (priority, text) in [(134, "out"), (131, "err")] {
            let received = next(&syslogd);
            let is_match = received.starts_with(&format!("<{priority}>1 "))
                && received.contains(&format!(" one {name}/busybox "))
                && received.ends_with(&format!(" - {text}\n"));
            assert!(is_match, "{received}");
        }
        session.run(&["wait", &name]).ok();
        assert_eq!(session.run(&["logs", &name]).ok(), "out");
        session.force_remove(&name);

        let driver = ["--log-driver", "journald", "--log-opt", "labels=who"];
        let flags = [&driver[..], &["--label", "who=me"]].concat();
        let name = session.run_detached("journals", &flags, line);
        for (priority, text) in [(6, "out"), (3, "err")] {
            let received = next(&journald);
            let fields: Vec<&str> = received.lines().collect();
            for field in [
                format!("MESSAGE={text}"),
                format!("PRIORITY={priority}"),
                format!("CONTAINER_NAME={name}"),
                "IMAGE_NAME=busybox".into(),
                "WHO=me".into(),
            ] {
                assert!(fields.contains(&&*field), "{field}: {received}");
            }
        }
        session.force_remove(&name);
        let unreachable = "syslog-address=tcp://127.0.0.1:1";
        let args = [
            "run",
            "--rm",
            "--log-driver",
            "syslog",
            "--log-opt",
            unreachable,
        ];
        session.run(&[&args[..], &["busybox", "true"]].concat())
            .exits(125)
            .fails_with("failed to initialize logging driver: dial tcp 127.0.0.1:1: connect: connection refused");
    });
    // Losing the log server does not block the container.
    let session = Session {
        node: &node,
        client: Client::Docker,
    };
    let flags = ["--log-driver", "syslog", "--log-opt", &address];
    let name = session.run_detached("goes-on", &flags, COUNTER_SCRIPT);
    next(&syslogd);
    drop(syslogd);
    let count = || session.run(&["logs", &name]).lines().len();
    let before = count();
    until("the counter keeps running", || {
        (count() > before + 20).then_some(())
    });
}

/// The docker client has no flag for the default log driver, so the test sets it through the API. A
/// later `swarm update` must preserve it.
#[test]
fn services_use_the_default_log_driver_unless_they_set_one() {
    let node = Node::start("one");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let mut swarm = node.api("GET", "/swarm", None).json;
    swarm["Spec"]["TaskDefaults"] = json!({"LogDriver": {"Name": "none"}});
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let reply = node.api("POST", &path, Some(&swarm["Spec"]));
    assert_eq!(reply.status, 200, "{}", reply.text);
    node.docker(&["swarm", "update", "--task-history-limit", "4"])
        .ok();
    for (name, flags, driver) in [
        ("silent", &[][..], "none"),
        ("talker", &["--log-driver", "json-file"], "json-file"),
    ] {
        let create = [
            "service",
            "create",
            "-d",
            "--name",
            name,
            "--stop-signal",
            "KILL",
        ];
        let args = [&create[..], flags, &["busybox", "sleep", "1d"]].concat();
        node.docker(&args).ok();
        let filter = format!("name={name}");
        let id = until("it runs", || {
            let id = node
                .docker(&["ps", "-q", "--filter", &filter])
                .ok()
                .to_owned();
            (!id.is_empty()).then_some(id)
        });
        let kind = ["inspect", "--format", "{{.HostConfig.LogConfig.Type}}", &id];
        assert_eq!(node.docker(&kind).ok(), driver);
    }
}
