//! Checks that the `--*-add` and `--*-rm` flags of `service update` produce the same spec with the
//! docker and skep clients.

use crate::both_clients::Session;
use serde_json::{Value, json};
use skep_tests::{Client, Node};

/// Each entry has the flag name without `-add` or `-rm`, four values to add, and the argument that
/// removes the first value. The values are two items, a variant of the first, and a third item.
const ADD_RM_FLAGS: &[(&str, [&str; 4], &str)] = &[
    ("env", ["A=1", "B=2", "A=3", "C"], "A"),
    ("label", ["a=1", "b=2", "a=3", "c"], "a"),
    ("container-label", ["a=1", "b=2", "a=3", "c"], "a"),
    (
        "sysctl",
        [
            "net.core.a=1",
            "net.core.b=2",
            "net.core.a=3",
            "net.core.c=4",
        ],
        "net.core.a",
    ),
    (
        "constraint",
        [
            "node.role==worker",
            "node.id!=x",
            "node.role == worker",
            "node.labels.a==b",
        ],
        "node.role==worker",
    ),
    (
        "placement-pref",
        [
            "spread=node.labels.b",
            "spread=node.labels.a",
            "spread=node.labels.b",
            "spread=node.id",
        ],
        "spread=node.labels.b",
    ),
    ("group", ["7", "5", "7", "staff"], "7"),
    (
        "host",
        ["b:10.0.0.2", "a:10.0.0.1", "b:10.0.0.3", "c:10.0.0.2"],
        "b",
    ),
    (
        "host",
        ["b:10.0.0.2", "a:10.0.0.1", "b:10.0.0.3", "c:10.0.0.2"],
        "b:10.0.0.2",
    ),
    (
        "dns",
        ["10.0.0.2", "10.0.0.1", "10.0.0.2", "fd00::1"],
        "10.0.0.2",
    ),
    (
        "dns-option",
        ["ndots:2", "debug", "ndots:1", "rotate"],
        "ndots:2",
    ),
    ("dns-search", ["b.test", "a.test", "b.test", "."], "b.test"),
    (
        "ulimit",
        ["nofile=10:20", "core=0", "nofile=30", "nproc=5:6"],
        "nofile",
    ),
    (
        "generic-resource",
        ["gpu=2", "disk=1", "gpu=3", "port=1"],
        "gpu",
    ),
    (
        "mount",
        [
            "type=volume,source=z,target=/a",
            "type=tmpfs,target=/b,tmpfs-size=1m",
            "type=bind,source=/tmp,target=/a,readonly",
            "type=volume,source=b,target=/c,volume-opt=type=tmpfs,volume-label=x=y",
        ],
        "/a",
    ),
    (
        "publish",
        ["8081:80", "8080:81/udp", "8082:80", "7000-7002:7000-7002"],
        "80",
    ),
    (
        "publish",
        ["8081:80", "8080:80/udp", "8081:80", "8080:80"],
        "80/udp",
    ),
    (
        "publish",
        [
            "published=8081,target=80,mode=host",
            "8081:80",
            "published=8082,target=80,mode=host,protocol=udp",
            "target=90",
        ],
        "80",
    ),
    (
        "network",
        [
            "front",
            "back",
            "name=front,alias=x",
            "name=side,alias=b,alias=a",
        ],
        "front",
    ),
    (
        "secret",
        [
            "two",
            "one",
            "source=two,target=/x,mode=0400",
            "source=three,uid=7",
        ],
        "two",
    ),
    (
        "config",
        [
            "two",
            "one",
            "source=two,target=/x,mode=0400",
            "source=three,uid=7",
        ],
        "two",
    ),
];

/// Flags for lists that have no add/rm pair, and flags for scalar values.
const OTHER_FLAGS: &[&str] = &[
    "--cap-add NET_ADMIN --cap-add CAP_SYS_TIME --cap-drop MKNOD",
    "--cap-drop NET_ADMIN --cap-add mknod",
    "--cap-drop NET_ADMIN",
    "--cap-add NET_ADMIN --cap-drop NET_ADMIN",
    "--cap-add ALL",
    "--cap-drop ALL --cap-add CHOWN",
    "--cap-add RESET --cap-drop RESET",
    "--credential-spec file://spec.json",
    "--credential-spec config://one",
    "--credential-spec registry://key",
    "--credential-spec nothing",
    "--credential-spec config://one --config-add one",
    "--update-order start-first --rollback-parallelism 2",
    "--update-parallelism 3 --update-delay 2s --update-monitor 3s",
    "--update-failure-action rollback --update-max-failure-ratio 0.25",
    "--rollback-delay 1s --rollback-order start-first --rollback-monitor 2s",
    "--rollback-failure-action continue --rollback-max-failure-ratio 0.5",
    "--rollback",
    "--reserve-cpu 0.2 --limit-memory 64m --tty",
    "--restart-window 1m",
    "--limit-cpu 0.5 --reserve-memory 32m",
    "--limit-cpu 0",
    "--health-cmd true --health-retries 2",
    "--health-start-period 3s --health-timeout 1s",
    "--no-healthcheck",
    "--health-interval 5s",
    "--log-driver json-file --log-opt max-size=1m",
    "--stop-grace-period 3s --stop-signal INT --init --read-only",
    "--init=false --read-only=false --hostname x --user 7 --workdir /x",
    "--endpoint-mode dnsrr",
    "--replicas-max-per-node 2 --force",
    "--isolation default --oom-score-adj 5 --limit-pids 7",
    "--image busybox:2 --args x --entrypoint y",
];

#[test]
fn service_update_flags_give_the_same_spec_with_both_clients() {
    let node = Node::start("one");
    node.docker(&["swarm", "init"]).ok();
    for network in ["front", "back", "side"] {
        let args = ["network", "create", "-d", "overlay", network];
        node.docker(&args).ok();
    }
    for (kind, name) in ["secret", "config"]
        .into_iter()
        .flat_map(|kind| ["one", "two", "three"].map(|name| (kind, name)))
    {
        let args = [kind, "create", name, "-"];
        node.client_with_input(Client::Docker, &args, b"x").ok();
    }
    let [theirs, ours] = Client::BOTH.map(|client| {
        run_updates(&Session {
            node: &node,
            client,
        })
    });
    let flags = "--credential-spec file://spec.json";
    let stored = ours.iter().find(|(session, ..)| session == flags);
    let stored = stored.map(|(.., spec)| &spec["TaskTemplate"]["ContainerSpec"]["Privileges"]);
    let expected = json!({"CredentialSpec": {"File": "spec.json"}, "NoNewPrivileges": false});
    assert_eq!(stored, Some(&expected), "Windows-only options are stored");
    let both = theirs.into_iter().zip(ours);
    let mismatches = both.filter(|(theirs, ours)| theirs != ours);
    let mismatches: Vec<String> = mismatches
        .map(|(theirs, ours)| format!("{theirs:#?}\nand by skep\n{ours:#?}"))
        .collect();
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Result of one update: the flags, the client's exit code, the first line of its stderr and the
/// service spec.
type Outcome = (String, i32, String, Value);

/// Runs all updates with one client.
fn run_updates(session: &Session) -> Vec<Outcome> {
    let mut outcomes = Vec::new();
    for (flag, [first, second, other, third], removed) in ADD_RM_FLAGS {
        create(session);
        let add = &*format!("--{flag}-add");
        let rm = &*format!("--{flag}-rm");
        for flags in [
            &[add, first, add, second][..],
            &[add, other],
            &[rm, removed, add, third],
            &[add, first],
            &[rm, removed, add, other],
            &[rm, removed, rm, "99"],
            &[rm, removed],
            &[rm, removed, add, first],
        ] {
            outcomes.push(update(session, flags));
        }
        session.run(&["service", "rm", "x"]).ok();
    }
    create(session);
    for flags in OTHER_FLAGS {
        outcomes.push(update(session, &flags.split(' ').collect::<Vec<_>>()));
    }
    session.run(&["service", "rm", "x"]).ok();
    outcomes
}

/// Creates the service with zero replicas, so that only the test's updates change it.
fn create(session: &Session) {
    let args = "service create -d -q --name x --replicas 0 --no-resolve-image busybox";
    session.run(&args.split(' ').collect::<Vec<_>>()).ok();
}

fn update(session: &Session, flags: &[&str]) -> Outcome {
    let args = ["service", "update", "-d", "-q", "--no-resolve-image"];
    let output = session.run(&[&args[..], flags, &["x"]].concat());
    let mut spec = session.node.api("GET", "/services/x", None).json["Spec"].take();
    // The docker client builds these lists from Go maps, so their order varies.
    for list in [
        "/TaskTemplate/ContainerSpec/Env",
        "/TaskTemplate/ContainerSpec/Secrets",
        "/TaskTemplate/ContainerSpec/Configs",
        "/TaskTemplate/Resources/Reservations/GenericResources",
    ] {
        if let Some(Value::Array(items)) = spec.pointer_mut(list) {
            items.sort_by_key(Value::to_string);
        }
    }
    // Compare only the first line. The rest is each client's own usage text.
    let error = output.err.lines().next().unwrap_or_default().to_owned();
    (flags.join(" "), output.code, error, spec)
}
