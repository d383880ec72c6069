//! Runs common Swarm tutorials on three nodes: the voting app (Python front end, Redis and
//! PostgreSQL), the wordsmith app, a rolling update under load, a gateway that creates services
//! from inside its container, and Prometheus service discovery.

use crate::voting::reaches;
use skep_tests::{Beside, Client, Cluster, Ran, root, run, until, within};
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
const ROLLING: Duration = Duration::from_secs(150);

#[test]
fn swarm_tutorials_work_unchanged() {
    let cluster = Cluster::of(1, 2);
    for image in ["redis", "postgres", "nginx", "peer", "python"] {
        cluster.load(image);
    }
    votes_arrive_in_the_database(&cluster);
    words_come_from_many_tasks(&cluster);
    a_shop_rolls_out_under_its_customers(&cluster);
    a_gateway_makes_services_from_inside(&cluster);
    prometheus_finds_every_task(&cluster);
}

/// Deploys `tests/cluster/stacks/STACK.yml` with the given environment variables.
pub(crate) fn deploy(
    cluster: &Cluster,
    client: Client,
    stack: &str,
    variables: &[(&str, &str)],
) -> Ran {
    let file = root().join(format!("tests/cluster/stacks/{stack}.yml"));
    let mut command = cluster[0].client_command(client);
    command
        .envs(variables.iter().copied())
        .args(["stack", "deploy", "-c"]);
    run(command.arg(file).arg(stack))
}

/// Waits until the service has `replicas` running tasks.
fn running(cluster: &Cluster, service: &str, replicas: usize) {
    let filter = format!("name={service}");
    let wanted = format!("{replicas}/{replicas}");
    until(&format!("{service} has {wanted}"), || {
        let words = [
            "service",
            "ls",
            "--filter",
            &filter,
            "--format",
            "{{.Replicas}}",
        ];
        (cluster[0].docker(&words).out.trim() == wanted).then_some(())
    });
}

/// Fetches the CGI page of the `serve` script through a node's published port.
pub(crate) fn page(cluster: &Cluster, board: usize, port: u16, query: &str) -> String {
    let address = cluster[board].address();
    let url = format!("http://{address}:{port}/cgi-bin/page?{query}");
    cluster[0].lan().get(&url).out
}

fn votes_arrive_in_the_database(cluster: &Cluster) {
    deploy(cluster, Client::Docker, "voting", &[]).ok();
    for (service, replicas) in [
        ("vote", 2),
        ("redis", 1),
        ("worker", 2),
        ("db", 1),
        ("result", 1),
    ] {
        running(cluster, &format!("voting_{service}"), replicas);
    }
    let page = |board, port, vote: &str| page(cluster, board, port, vote);
    for (board, vote) in [(0, "cats"), (1, "dogs"), (2, "cats")] {
        until("a vote is taken", || {
            page(board, 5000, vote).trim().parse::<u32>().ok()
        });
    }
    until("the votes are in the database", || {
        (page(1, 5001, "").trim() == "cats|2\ndogs|1").then_some(())
    });
    only_the_worker_sees_both_networks(cluster);
    deploy(cluster, Client::Skep, "voting", &[("REPLICAS", "4")]).ok();
    running(cluster, "voting_vote", 4);
    cluster[0].docker(&["stack", "rm", "voting"]).ok();
}

fn only_the_worker_sees_both_networks(cluster: &Cluster) {
    let on = |service: &str, network: &str, tasks| {
        let [service, network] = [service, network].map(|name| format!("voting_{name}"));
        cluster.tasks_of(&service, &network, tasks).remove(0)
    };
    let (redis, db) = (on("redis", "frontend", 1), on("db", "backend", 1));
    for (from, wanted) in [
        (on("vote", "frontend", 2), [true, false]),
        (on("worker", "backend", 2), [true, true]),
        (on("result", "backend", 1), [false, true]),
    ] {
        let others = [(&redis, 6379), (&db, 5432)].into_iter();
        for ((to, port), is_reached) in others.zip(wanted) {
            reaches(&from, to, port, is_reached);
        }
    }
}

fn words_come_from_many_tasks(cluster: &Cluster) {
    deploy(cluster, Client::Skep, "words", &[]).ok();
    running(cluster, "words_words", 5);
    let (mut hosts, mut board) = (BTreeSet::new(), 0);
    until("every task has found a word", || {
        board = (board + 1) % 3;
        let told = page(cluster, board, 5002, "");
        let lines: Vec<&str> = told.lines().collect();
        let [one, _, does, _, other, _] = lines[..] else {
            return None;
        };
        for noun in [one, other] {
            assert!(["bee", "hive", "swarm"].contains(&noun), "{told}");
        }
        assert!(["builds", "leaves", "finds"].contains(&does), "{told}");
        hosts.extend(
            lines
                .iter()
                .skip(1)
                .step_by(2)
                .map(|host| (*host).to_owned()),
        );
        (hosts.len() == 5).then_some(())
    });
    let wanted = (1..=5).map(|slot| format!("words-{slot}"));
    assert!(hosts.iter().cloned().eq(wanted), "{hosts:?}");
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

fn a_shop_rolls_out_under_its_customers(cluster: &Cluster) {
    for board in cluster.running() {
        for tag in ["shop:1", "shop:2"] {
            cluster[board].docker(&["tag", "nginx:sample", tag]).ok();
        }
        // This image fails the shop's health check.
        cluster[board]
            .docker(&["tag", "peer:1", "shop:broken"])
            .ok();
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
    running(cluster, "shop_app", 2);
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
    let wrk = Beside::start(&mut wrk);
    let ends = |tag: &str, state: &str, image: &str| {
        deploy(
            cluster,
            Client::Docker,
            "shop",
            &[("IMG_TAG", tag), ("REPLICAS", "3")],
        )
        .ok();
        let words = ["service", "inspect", "shop_app", "--format"];
        let format = "{{.UpdateStatus.State}} {{.Spec.TaskTemplate.ContainerSpec.Image}}";
        within(ROLLING, &format!("the update to {tag} is {state}"), || {
            let told = cluster[0].docker(&[&words[..], &[format]].concat()).out;
            // Match a prefix, because the client appends the image's digest.
            told.starts_with(&format!("{state} {image}")).then_some(())
        });
    };
    ends("2", "completed", "shop:2");
    ends("broken", "rollback_completed", "shop:2");
    running(cluster, "shop_app", 3);
    let told = wrk.interrupt();
    assert!(told.contains("requests in"), "{told}");
    for sign in ["Socket errors", "Non-2xx"] {
        assert!(!told.contains(sign), "{told}");
    }
}

fn a_gateway_makes_services_from_inside(cluster: &Cluster) {
    let usual = Path::new("/var/run/docker.sock");
    // If this machine runs Docker, the usual path is Docker's socket, so use the node's own.
    let socket = match usual.exists() {
        true => cluster[0].socket(),
        false => usual.to_owned(),
    };
    let mount = format!(
        "type=bind,source={},target=/var/run/docker.sock",
        socket.display()
    );
    let words = [
        "service",
        "create",
        "-d",
        "--name",
        "gateway",
        "--stop-signal",
        "KILL",
    ];
    let place = ["--constraint", "node.role == manager", "--mount", &mount];
    let does = ["peer:1", "/usr/bin/perl", "-e", GATEWAY];
    cluster[0]
        .docker(&[&words[..], &place, &does].concat())
        .ok();
    running(cluster, "function", 1);
}

fn prometheus_finds_every_task(cluster: &Cluster) {
    let folder = cluster[0].folder().join("prometheus");
    fs::create_dir_all(&folder).expect("a folder can be made");
    let host = cluster[0].host();
    let jobs = ["tasks", "nodes"].map(|role| {
        format!(
            "- job_name: {role}\n  dockerswarm_sd_configs: [{{host: '{host}', role: {role}}}]\n"
        )
    });
    let config = folder.join("prometheus.yml");
    fs::write(&config, format!("scrape_configs:\n{}", jobs.concat())).expect("it can be written");
    let mut prometheus = Command::new("nsenter");
    prometheus
        .arg(format!("--net={}", cluster[0].lan().netns_path().display()))
        .args(["prometheus", "--web.listen-address=127.0.0.1:9090"])
        .arg(format!("--config.file={}", config.display()))
        .arg(format!("--storage.tsdb.path={}", folder.display()));
    let prometheus = Beside::start(&mut prometheus);
    let known = |path: &str, of: &dyn Fn(&serde_json::Value) -> Option<String>| {
        let list = cluster[0].api("GET", path, None).json;
        let all = list.as_array().into_iter().flatten();
        all.filter_map(of).collect::<BTreeSet<_>>()
    };
    let id = |one: &serde_json::Value| one["ID"].as_str().map(str::to_owned);
    // A task without an address cannot be scraped.
    let led_to = |task: &serde_json::Value| {
        let has_address = task["NetworksAttachments"]
            .as_array()
            .is_some_and(|all| !all.is_empty());
        (has_address && task["Status"]["State"] == "running")
            .then(|| id(task))
            .flatten()
    };
    let tasks = known("/tasks", &led_to);
    let nodes = known("/nodes", &id);
    assert!(tasks.len() >= 3 && nodes.len() == 3, "{tasks:?} {nodes:?}");
    until(&format!("Prometheus knows {tasks:?} and {nodes:?}"), || {
        let told = cluster[0]
            .lan()
            .get("http://127.0.0.1:9090/api/v1/targets?state=active")
            .out;
        let told: serde_json::Value = serde_json::from_str(&told).ok()?;
        let targets = told["data"]["activeTargets"].as_array()?.clone();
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
