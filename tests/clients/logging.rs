//! Tests container logs: local storage and forwarding to log servers.

use crate::containers::{COUNTER, by_both};
use crate::told::Told;
use serde_json::json;
use skep_tests::{Board, Client, Lan, until};
use std::fs;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;
use std::time::Duration;

#[test]
fn logs_honor_read_flags_and_driver_options() {
    by_both(|told| {
        // Sleep between writes, because stdout and stderr are not ordered relative to each other.
        let line = "echo two >&2; sleep 0.3; echo one; sleep 0.3; echo three";
        let name = told.runs(
            "talker",
            &["--label", "who=me", "--log-opt", "labels=who"],
            line,
        );
        // `logs -f` follows until the container exits.
        assert_eq!(told.say(&["logs", "-f", &name]).lines(), ["one", "three"]);
        told.say(&["wait", &name]).ok();
        let logs = told.say(&["logs", &name]);
        assert_eq!(
            (logs.lines(), logs.err.trim()),
            (vec!["one", "three"], "two"),
            "{logs}"
        );
        assert_eq!(told.say(&["logs", "--tail", "1", &name]).ok(), "three");
        let stamped = told.say(&["logs", "-t", "-n", "1", &name]);
        let (time, text) = stamped.ok().split_once(' ').expect("a time");
        assert!(
            time.ends_with('Z') && time.len() == 30 && text == "three",
            "{stamped}"
        );
        assert_eq!(told.say(&["logs", "--since", time, &name]).ok(), "three");
        let early = told.say(&["logs", "--until", "2001-01-01T00:00:00Z", &name]);
        assert_eq!((early.ok(), early.err.as_str()), ("", ""));
        assert_eq!(
            told.say(&["logs", "--details", "-n", "1", &name]).ok(),
            "who=me three"
        );
        told.removed(&name);

        // Rotation with two files of 10 kB each keeps the last lines and drops the first.
        let ring = ["--log-opt", "max-size=10k", "--log-opt", "max-file=2"];
        let line = "i=0; while [ $i -lt 5000 ]; do i=$((i+1)); echo line $i; done";
        let name = told.runs("ring", &ring, line);
        told.say(&["wait", &name]).ok();
        let logs = told.say(&["logs", &name]);
        let lines = logs.lines();
        assert_eq!(lines.last(), Some(&"line 5000"), "{logs}");
        assert!((100..4_000).contains(&lines.len()), "{} lines", lines.len());
        told.removed(&name);

        let name = told.runs("local", &["--log-driver", "local"], "echo kept");
        told.say(&["wait", &name]).ok();
        assert_eq!(told.say(&["logs", &name]).ok(), "kept");
        told.removed(&name);

        let name = told.runs("silent", &["--log-driver", "none"], "echo x");
        told.say(&["logs", &name])
            .refuses("configured logging driver does not support reading");
        told.removed(&name);
        let words = ["run", "-d", "--log-opt", "nosuch=1", "busybox", "true"];
        told.say(&words)
            .exits(125)
            .refuses("unknown log opt 'nosuch'");
    });
}

/// The test itself acts as syslog and journald. Forwarded lines also remain readable with `logs`.
#[test]
fn log_servers_get_every_line() {
    const JOURNAL: &str = "/run/systemd/journal";
    let mut board = Board::prepare(&Arc::new(Lan::new()), "one");
    let folder = board.folder().join("journal");
    fs::create_dir_all(&folder).expect("a folder");
    board.own_mounts(&format!(
        "mkdir -p {JOURNAL} && mount --bind {} {JOURNAL}",
        folder.display()
    ));
    let (journal, syslog) = (folder.join("socket"), folder.join("syslog"));
    let [journald, syslogd] = [&journal, &syslog].map(|path| {
        let server = UnixDatagram::bind(path).expect("a socket");
        let patience = Some(Duration::from_secs(60));
        server.set_read_timeout(patience).expect("a limit");
        server
    });
    let next = |server: &UnixDatagram| {
        let mut message = vec![0; 64 << 10];
        let length = server.recv(&mut message).expect("a message comes");
        String::from_utf8_lossy(&message[..length]).into_owned()
    };
    board.start_agent();
    board.load("busybox");
    let address = format!("syslog-address=unixgram://{}", syslog.display());
    let line = "echo out; sleep 0.3; echo err >&2";
    Told::by_both(&board, |told| {
        let driver = ["--log-driver", "syslog", "--log-opt", &address];
        let tag = ["--log-opt", "tag={{.Name}}/{{.ImageName}}"];
        let form = ["--log-opt", "syslog-format=rfc5424", "--log-opt"];
        let flags = [&driver[..], &tag, &form, &["syslog-facility=local0"]].concat();
        let name = told.runs("syslogs", &flags, line);
        for (priority, text) in [(134, "out"), (131, "err")] {
            let said = next(&syslogd);
            let is_it = said.starts_with(&format!("<{priority}>1 "))
                && said.contains(&format!(" one {name}/busybox "))
                && said.ends_with(&format!(" - {text}\n"));
            assert!(is_it, "{said}");
        }
        told.say(&["wait", &name]).ok();
        assert_eq!(told.say(&["logs", &name]).ok(), "out");
        told.removed(&name);

        let driver = ["--log-driver", "journald", "--log-opt", "labels=who"];
        let flags = [&driver[..], &["--label", "who=me"]].concat();
        let name = told.runs("journals", &flags, line);
        for (priority, text) in [(6, "out"), (3, "err")] {
            let said = next(&journald);
            let fields: Vec<&str> = said.lines().collect();
            for field in [
                format!("MESSAGE={text}"),
                format!("PRIORITY={priority}"),
                format!("CONTAINER_NAME={name}"),
                "IMAGE_NAME=busybox".into(),
                "WHO=me".into(),
            ] {
                assert!(fields.contains(&&*field), "{field}: {said}");
            }
        }
        told.removed(&name);
        let nobody = "syslog-address=tcp://127.0.0.1:1";
        let words = ["run", "--rm", "--log-driver", "syslog", "--log-opt", nobody];
        told.say(&[&words[..], &["busybox", "true"]].concat())
            .exits(125)
            .refuses("failed to initialize logging driver: dial tcp 127.0.0.1:1: connect: connection refused");
    });
    // Losing the log server does not block the container.
    let told = Told {
        board: &board,
        client: Client::Docker,
    };
    let flags = ["--log-driver", "syslog", "--log-opt", &address];
    let name = told.runs("goes-on", &flags, COUNTER);
    next(&syslogd);
    drop(syslogd);
    let count = || told.say(&["logs", &name]).lines().len();
    let before = count();
    until("it counts on", || (count() > before + 20).then_some(()));
}

/// The docker client has no flag for the default log driver, so the test sets it through the API. A
/// later `swarm update` must preserve it.
#[test]
fn services_use_the_default_log_driver_unless_they_set_one() {
    let board = Board::start("one");
    board.load("busybox");
    board.docker(&["swarm", "init"]).ok();
    let mut swarm = board.api("GET", "/swarm", None).json;
    swarm["Spec"]["TaskDefaults"] = json!({"LogDriver": {"Name": "none"}});
    let path = format!("/swarm/update?version={}", swarm["Version"]["Index"]);
    let reply = board.api("POST", &path, Some(&swarm["Spec"]));
    assert_eq!(reply.status, 200, "{}", reply.text);
    board
        .docker(&["swarm", "update", "--task-history-limit", "4"])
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
        let words = [&create[..], flags, &["busybox", "sleep", "1d"]].concat();
        board.docker(&words).ok();
        let filter = format!("name={name}");
        let id = until("it runs", || {
            let id = board
                .docker(&["ps", "-q", "--filter", &filter])
                .ok()
                .to_owned();
            (!id.is_empty()).then_some(id)
        });
        let kind = ["inspect", "--format", "{{.HostConfig.LogConfig.Type}}", &id];
        assert_eq!(board.docker(&kind).ok(), driver);
    }
}
