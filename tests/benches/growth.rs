//! Measures how the agent's CPU time scales: ten times the input may cost at most 15 times as much.
//!
//! The column `peer` holds the cost of the small input. `SKEP_GROWTH=WORD` runs only the cases
//! whose names contain the word.

use crate::api::ApiClient;
use crate::process::cpu_time_when_idle;
use crate::report::{Budget, Report, median};
use serde_json::{Value, json};
use skep_tests::{Node, run_with_timeout};
use std::process::Command;
use std::time::Duration;

const GROWTH_MAX: f64 = 15.0;
/// Number of runs of the small input, whose cost varies most.
const SMALL_RUNS: usize = 3;

/// A case: its name, the small size, and a function that runs a workload of a given size and cleans
/// up.
type Case = (&'static str, usize, fn(&Node, &ApiClient, usize));
/// A list in a service spec: its JSON pointer, its length in the baseline run, and a function that
/// returns its nth entry.
type ListCase = (&'static str, usize, fn(usize) -> Value);

const CASES: [Case; 6] = [
    ("services", 100, |_, api, n| churn_services(api, n, 0)),
    ("services with a pending task", 100, |_, api, n| {
        churn_services(api, n, 1)
    }),
    ("pending tasks", 1_000, pending_tasks),
    ("networks", 100, churn_networks),
    ("containers on a node", 20, run_containers),
    ("files in an image", 10_000, import_image),
];

const LIST_CASES: [ListCase; 13] = [
    (
        "/EndpointSpec/Ports",
        500,
        |n| json!({"TargetPort": 1 + n, "PublishedPort": 10_000 + n}),
    ),
    ("/Labels", 1_000, |n| json!([format!("label{n}"), "x"])),
    ("/TaskTemplate/Networks/0/Aliases", 1_000, |n| {
        json!(format!("alias{n}"))
    }),
    ("/TaskTemplate/Placement/Constraints", 1_000, |n| {
        json!(format!("node.labels.l{n}!=x"))
    }),
    (
        "/TaskTemplate/Placement/Preferences",
        1_000,
        |n| json!({"Spread": {"SpreadDescriptor": format!("node.labels.l{n}")}}),
    ),
    ("/TaskTemplate/ContainerSpec/Env", 1_000, |n| {
        json!(format!("V{n}=x"))
    }),
    ("/TaskTemplate/ContainerSpec/Labels", 1_000, |n| {
        json!([format!("label{n}"), "x"])
    }),
    ("/TaskTemplate/ContainerSpec/Args", 1_000, |_| json!("1d")),
    ("/TaskTemplate/ContainerSpec/Hosts", 1_000, |n| {
        json!(format!("192.0.2.1 host{n}"))
    }),
    ("/TaskTemplate/ContainerSpec/Groups", 1_000, |n| {
        json!((1 + n).to_string())
    }),
    ("/TaskTemplate/ContainerSpec/CapabilityAdd", 1_000, |_| {
        json!("CAP_NET_ADMIN")
    }),
    ("/TaskTemplate/ContainerSpec/DNSConfig/Search", 1_000, |n| {
        json!(format!("d{n}.lan"))
    }),
    (
        "/TaskTemplate/ContainerSpec/Mounts",
        100,
        |n| json!({"Type": "tmpfs", "Target": format!("/m/{n}")}),
    ),
];

pub(crate) fn measure(report: &mut Report) {
    let filter = std::env::var("SKEP_GROWTH").unwrap_or_default();
    let mut compare = |name: &str, small: usize, work: &dyn Fn(&Node, &ApiClient, usize)| {
        if !name.contains(&filter) {
            return;
        }
        let node = Node::start("growth");
        node.skep(&["swarm", "init"]).ok();
        node.skep(&[
            "network",
            "create",
            "-d",
            "overlay",
            "--subnet",
            "172.30.0.0/16",
            "net",
        ])
        .ok();
        node.load("busybox");
        let api = ApiClient::new(node.socket());
        let cost = |n| {
            let before = wait_for_idle(&node);
            work(&node, &api, n);
            wait_for_idle(&node) - before
        };
        let base = median((0..SMALL_RUNS).map(|_| cost(small)).collect());
        let what = format!("CPU of {} against {small}: {name}", 10 * small);
        report.add_time(
            &what,
            cost(10 * small),
            Some(base),
            Budget::AtMostTimesPeer(GROWTH_MAX),
        );
    };
    for (name, small, work) in CASES {
        compare(name, small, &work);
    }
    for (pointer, small, entry) in LIST_CASES {
        compare(pointer, small, &|_, api, n| {
            run_with_list(api, pointer, (0..n).map(entry).collect())
        });
    }
}

/// Waits until the agent is idle, and returns its CPU time.
fn wait_for_idle(node: &Node) -> Duration {
    cpu_time_when_idle(&[node.agent_pid()])
}

fn spec(name: &str, replicas: usize, constraints: &[&str]) -> Value {
    json!({
        "Name": name,
        "Labels": {},
        "Mode": {"Replicated": {"Replicas": replicas}},
        "EndpointSpec": {"Ports": []},
        "TaskTemplate": {
            "ContainerSpec": {
                "Image": "busybox", "Command": ["sleep", "1d"], "StopSignal": "KILL",
                "Env": [], "Labels": {}, "Args": [], "Hosts": [], "Groups": [], "Mounts": [],
                "CapabilityAdd": [], "DNSConfig": {"Search": []},
            },
            "Networks": [{"Target": "net", "Aliases": []}],
            "Placement": {"Constraints": constraints, "Preferences": []},
        },
    })
}

const UNSATISFIABLE: &[&str] = &["node.hostname==none"];

fn churn_services(api: &ApiClient, count: usize, replicas: usize) {
    for n in 0..count {
        api.call(
            "POST",
            "/services/create",
            Some(&spec(&format!("s{n}"), replicas, UNSATISFIABLE)),
        );
    }
    api.call("GET", "/services?status=true", None);
    for n in 0..count {
        api.call("DELETE", &format!("/services/s{n}"), None);
    }
}

fn pending_tasks(node: &Node, api: &ApiClient, count: usize) {
    api.call(
        "POST",
        "/services/create",
        Some(&spec("s", count, UNSATISFIABLE)),
    );
    wait_for_idle(node);
    assert_eq!(api.tasks("s").len(), count);
    api.call("DELETE", "/services/s", None);
}

fn churn_networks(_: &Node, api: &ApiClient, count: usize) {
    for n in 0..count {
        let network = json!({"Name": format!("n{n}"), "Driver": "overlay"});
        api.call("POST", "/networks/create", Some(&network));
    }
    api.call("GET", "/networks", None);
    for n in 0..count {
        api.call("DELETE", &format!("/networks/n{n}"), None);
    }
}

/// Runs a service until all its tasks are up, and removes it.
fn run_service(api: &ApiClient, spec: &Value, replicas: usize) {
    // Poll rarely, because each poll costs the agent CPU time too.
    let wait = |what: &str, count: usize, key: &str| {
        api.wait_until(what, |api| {
            std::thread::sleep(Duration::from_millis(500));
            api.call("GET", "/info", None)[key] == count
        });
    };
    api.call("POST", "/services/create", Some(spec));
    wait("all tasks run", replicas, "ContainersRunning");
    api.call("DELETE", "/services/s", None);
    wait("all containers are removed", 0, "Containers");
}

fn run_containers(_: &Node, api: &ApiClient, count: usize) {
    run_service(api, &spec("s", count, &[]), count);
}

fn run_with_list(api: &ApiClient, pointer: &str, entries: Vec<Value>) {
    let mut spec = spec("s", 1, &[]);
    let field = spec.pointer_mut(pointer).expect("the spec has that list");
    *field = if field.is_object() {
        entries
            .iter()
            .map(|pair| (pair[0].as_str().unwrap_or_default(), pair[1].clone()))
            .collect()
    } else {
        entries.into()
    };
    run_service(api, &spec, 1);
}

fn import_image(node: &Node, api: &ApiClient, files: usize) {
    let script = format!(
        "cd {}; mkdir tree; for d in $(seq {}); do mkdir tree/$d; \
         for f in $(seq 100); do echo $d.$f > tree/$d/$f; done; done; \
         tar -cf tree.tar -C tree .; rm -r tree",
        node.dir().display(),
        files / 100
    );
    let timeout = Duration::from_secs(600);
    run_with_timeout(timeout, Command::new("sh").args(["-ec", &script])).ok();
    let mut import = node.client_command(skep_tests::Client::Skep);
    run_with_timeout(
        timeout,
        import
            .arg("import")
            .arg(node.dir().join("tree.tar"))
            .arg("files"),
    )
    .ok();
    api.call(
        "POST",
        "/containers/create?name=unpacked",
        Some(&json!({"Image": "files", "Cmd": ["none"]})),
    );
    api.call("DELETE", "/containers/unpacked", None);
    api.call("DELETE", "/images/files", None);
}
