//! Runs common Swarm tutorials on three nodes: the voting app (Python front end, Redis and
//! PostgreSQL), the wordsmith app, a rolling update under load, a gateway that creates services
//! from inside its container, and Prometheus service discovery.

use super::voting::assert_reachability;
use skep_tests::{Background, Client, Cluster, CmdOutput, root, run, until, within};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Script that creates a service through the mounted API socket.
const GATEWAY: &str = r#"
    socket(S, 1, 1, 0) && connect(S, pack("S a*", 1, "/var/run/docker.sock\0")) or die "$!";
    my $body = '{"Name":"function","TaskTemplate":{"ContainerSpec":{"Image":"peer:1"}}}';
    syswrite(S, "POST /services/create HTTP/1.0\r\nHost: x\r\nContent-Type: application/json\r\n"
        . "Content-Length: " . length($body) . "\r\n\r\n$body");
    print while <S>;
    sleep;
"#;

/// Timeout for an update with unhealthy tasks and its rollback. This takes 25 seconds on an idle
/// machine.
const ROLLBACK_TIMEOUT: Duration = Duration::from_secs(150);

#[test]
fn swarm_tutorials_work_unchanged() {
    let cluster = Cluster::start(1, 2);
    for image in ["redis", "postgres", "nginx", "peer", "python"] {
        cluster.load(image);
    }
    run_voting_app(&cluster);
    run_wordsmith(&cluster);
    update_under_load(&cluster);
    run_gateway(&cluster);
    run_prometheus_discovery(&cluster);
}

/// Deploys `tests/cluster/stacks/STACK.yml` with the given environment variables.
pub(crate) fn deploy(
    cluster: &Cluster,
    client: Client,
    stack: &str,
    variables: &[(&str, &str)],
) -> CmdOutput {
    let file = root().join(format!("tests/cluster/stacks/{stack}.yml"));
    let mut command = cluster[0].client_command(client);
    command
        .envs(variables.iter().copied())
        .args(["stack", "deploy", "-c"]);
    run(command.arg(file).arg(stack))
}

/// Waits until the service has `replicas` running tasks.
fn wait_for_replicas(cluster: &Cluster, service: &str, replicas: usize) {
    let filter = format!("name={service}");
    let expected = format!("{replicas}/{replicas}");
    until(&format!("{service} has {expected}"), || {
        let args = [
            "service",
            "ls",
            "--filter",
            &filter,
            "--format",
            "{{.Replicas}}",
        ];
        (cluster[0].docker(&args).out.trim() == expected).then_some(())
    });
}

/// Fetches the CGI page of the `serve` script through a node's published port.
pub(crate) fn get_page(cluster: &Cluster, node: usize, port: u16, query: &str) -> String {
    let address = cluster[node].address();
    let url = format!("http://{address}:{port}/cgi-bin/page?{query}");
    cluster[0].lan().get(&url).out
}

fn run_voting_app(cluster: &Cluster) {
    deploy(cluster, Client::Docker, "voting", &[]).ok();
    for (service, replicas) in [
        ("vote", 2),
        ("redis", 1),
        ("worker", 2),
        ("db", 1),
        ("result", 1),
    ] {
        wait_for_replicas(cluster, &format!("voting_{service}"), replicas);
    }
    let page = |node, port, vote: &str| get_page(cluster, node, port, vote);
    for (node, vote) in [(0, "cats"), (1, "dogs"), (2, "cats")] {
        until("a vote is taken", || {
            page(node, 5000, vote).trim().parse::<u32>().ok()
        });
    }
    until("the votes are in the database", || {
        (page(1, 5001, "").trim() == "cats|2\ndogs|1").then_some(())
    });
    check_voting_isolation(cluster);
    deploy(cluster, Client::Skep, "voting", &[("REPLICAS", "4")]).ok();
    wait_for_replicas(cluster, "voting_vote", 4);
    cluster[0].docker(&["stack", "rm", "voting"]).ok();
}

fn check_voting_isolation(cluster: &Cluster) {
    let on = |service: &str, network: &str, tasks| {
        let [service, network] = [service, network].map(|name| format!("voting_{name}"));
        cluster
            .wait_for_addresses(&service, &network, tasks)
            .remove(0)
    };
    let redis = on("redis", "frontend", 1);
    let db = on("db", "backend", 1);
    for (from, expected) in [
        (on("vote", "frontend", 2), [true, false]),
        (on("worker", "backend", 2), [true, true]),
        (on("result", "backend", 1), [false, true]),
    ] {
        let others = [(&redis, 6379), (&db, 5432)].into_iter();
        for ((to, port), is_reached) in others.zip(expected) {
            assert_reachability(&from, to, port, is_reached);
        }
    }
}

fn run_wordsmith(cluster: &Cluster) {
    deploy(cluster, Client::Skep, "words", &[]).ok();
    wait_for_replicas(cluster, "words_words", 5);
    let mut hosts = BTreeSet::new();
    let mut node = 0;
    until("every task has found a word", || {
        node = (node + 1) % 3;
        let output = get_page(cluster, node, 5002, "");
        let lines: Vec<&str> = output.lines().collect();
        let [one, _, verb, _, other, _] = lines[..] else {
            return None;
        };
        for noun in [one, other] {
            assert!(["bee", "hive", "swarm"].contains(&noun), "{output}");
        }
        assert!(["builds", "leaves", "finds"].contains(&verb), "{output}");
        hosts.extend(
            lines
                .iter()
                .skip(1)
                .step_by(2)
                .map(|host| (*host).to_owned()),
        );
        (hosts.len() == 5).then_some(())
    });
    let expected = (1..=5).map(|slot| format!("words-{slot}"));
    assert!(hosts.iter().cloned().eq(expected), "{hosts:?}");
    let jobs = [
        "service",
        "ls",
        "--filter",
        "name=words_fill",
        "--format",
        "{{.Replicas}}",
    ];
    let jobs = cluster[0].docker(&jobs);
    assert_eq!(jobs.ok(), "0/1 (1/1 completed)");
    cluster[0].docker(&["stack", "rm", "words"]).ok();
}

fn update_under_load(cluster: &Cluster) {
    for node in cluster.running() {
        for tag in ["shop:1", "shop:2"] {
            cluster[node].docker(&["tag", "nginx:sample", tag]).ok();
        }
        // This image fails the shop's health check.
        cluster[node].docker(&["tag", "peer:1", "shop:broken"]).ok();
    }
    let network = [
        "network",
        "create",
        "-d",
        "overlay",
        "--attachable",
        "shared",
    ];
    cluster[0].docker(&network).ok();
    deploy(cluster, Client::Skep, "shop", &[]).ok();
    wait_for_replicas(cluster, "shop_app", 2);
    let mut wrk = Command::new("nsenter");
    let url = format!("http://{}/host", cluster[2].address());
    wrk.arg(format!("--net={}", cluster[0].lan().netns_path().display()));
    wrk.args([
        "wrk",
        "-t1",
        "-c4",
        "-d300",
        "--timeout",
        "30",
        "-H",
        "Connection: close",
        &url,
    ]);
    let wrk = Background::start(&mut wrk);
    let update_to = |tag: &str, state: &str, image: &str| {
        deploy(
            cluster,
            Client::Docker,
            "shop",
            &[("IMG_TAG", tag), ("REPLICAS", "3")],
        )
        .ok();
        let args = ["service", "inspect", "shop_app", "--format"];
        let format = "{{.UpdateStatus.State}} {{.Spec.TaskTemplate.ContainerSpec.Image}}";
        within(
            ROLLBACK_TIMEOUT,
            &format!("the update to {tag} is {state}"),
            || {
                let output = cluster[0].docker(&[&args[..], &[format]].concat()).out;
                // Match a prefix, because the client appends the image's digest.
                output
                    .starts_with(&format!("{state} {image}"))
                    .then_some(())
            },
        );
    };
    update_to("2", "completed", "shop:2");
    update_to("broken", "rollback_completed", "shop:2");
    wait_for_replicas(cluster, "shop_app", 3);
    let output = wrk.interrupt();
    assert!(output.contains("requests in"), "{output}");
    for marker in ["Socket errors", "Non-2xx"] {
        assert!(!output.contains(marker), "{output}");
    }
}

fn run_gateway(cluster: &Cluster) {
    let usual = Path::new("/var/run/docker.sock");
    // If this machine runs Docker, the usual path is Docker's socket, so use the node's own.
    let socket = if usual.exists() {
        cluster[0].socket()
    } else {
        usual.to_owned()
    };
    let mount = format!(
        "type=bind,source={},target=/var/run/docker.sock",
        socket.display()
    );
    let args = [
        "service",
        "create",
        "-d",
        "--name",
        "gateway",
        "--stop-signal",
        "KILL",
    ];
    let flags = ["--constraint", "node.role == manager", "--mount", &mount];
    let command = ["peer:1", "/usr/bin/perl", "-e", GATEWAY];
    cluster[0]
        .docker(&[&args[..], &flags, &command].concat())
        .ok();
    wait_for_replicas(cluster, "function", 1);
}

fn run_prometheus_discovery(cluster: &Cluster) {
    let dir = cluster[0].dir().join("prometheus");
    fs::create_dir_all(&dir).expect("create directory");
    let host = cluster[0].host();
    let jobs = ["tasks", "nodes"].map(|role| {
        format!(
            "- job_name: {role}\n  dockerswarm_sd_configs: [{{host: '{host}', role: {role}}}]\n"
        )
    });
    let config = dir.join("prometheus.yml");
    fs::write(&config, format!("scrape_configs:\n{}", jobs.concat())).expect("it can be written");
    let mut prometheus = Command::new("nsenter");
    prometheus
        .arg(format!("--net={}", cluster[0].lan().netns_path().display()))
        .args(["prometheus", "--web.listen-address=127.0.0.1:9090"])
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", dir.display()));
    let prometheus = Background::start(&mut prometheus);
    let list_ids = |path: &str, extract: &dyn Fn(&serde_json::Value) -> Option<String>| {
        let list = cluster[0].api("GET", path, None).json;
        let all = list.as_array().into_iter().flatten();
        all.filter_map(extract).collect::<BTreeSet<_>>()
    };
    let id = |one: &serde_json::Value| one["ID"].as_str().map(str::to_owned);
    // A task without an address cannot be scraped.
    let scrapable = |task: &serde_json::Value| {
        let has_address = task["NetworksAttachments"]
            .as_array()
            .is_some_and(|all| !all.is_empty());
        (has_address && task["Status"]["State"] == "running")
            .then(|| id(task))
            .flatten()
    };
    let tasks = list_ids("/tasks", &scrapable);
    let nodes = list_ids("/nodes", &id);
    assert!(tasks.len() >= 3 && nodes.len() == 3, "{tasks:?} {nodes:?}");
    until(&format!("Prometheus knows {tasks:?} and {nodes:?}"), || {
        let output = cluster[0]
            .lan()
            .get("http://127.0.0.1:9090/api/v1/targets?state=active")
            .out;
        let output: serde_json::Value = serde_json::from_str(&output).ok()?;
        let targets = output["data"]["activeTargets"].as_array()?.clone();
        let found = |label: &str| {
            let ids = targets
                .iter()
                .filter_map(|target| target["discoveredLabels"][label].as_str());
            ids.map(str::to_owned).collect::<BTreeSet<_>>()
        };
        (found("__meta_dockerswarm_task_id").is_superset(&tasks)
            && found("__meta_dockerswarm_node_id").is_superset(&nodes))
        .then_some(())
    });
    drop(prometheus);
}
