//! Sends real traffic through the example routers: `client.py` on the LAN, `backend.py` in tasks.

use super::example::Example;
use skep_tests::{Background, Cluster, Node, root, within};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(150);

fn script(name: &str) -> PathBuf {
    root().join("tests/cluster/catalog").join(name)
}

#[track_caller]
fn run(node: &Node, args: &str) {
    node.skep(&args.split(' ').collect::<Vec<_>>()).ok();
}

/// Creates a service without a health check, whose tasks listen after `delay_s`.
fn create_backend(node: &Node, options: &str, delay_s: &str) {
    let source = fs::read_to_string(script("backend.py")).unwrap();
    let create = format!("service create -d --network edge {options} python:sample python3 -uc");
    let args: Vec<_> = create.split(' ').chain([&source, delay_s]).collect();
    node.skep(&args).ok();
}

/// Runs one function of `client.py`.
struct Client {
    process: Background,
}

impl Client {
    fn start(edge: &Node, example: &Example, args: &str) -> Self {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", edge.lan().netns_path().display()));
        command.args(["python3", "-u"]).arg(script("client.py"));
        command.arg(edge.address().to_string()).arg(&example.dir);
        Self {
            process: Background::start(command.args(args.split(' '))),
        }
    }

    #[track_caller]
    fn wait_for(self, line: &str) -> Self {
        let output = within(TIMEOUT, &format!("the client prints {line}"), || {
            Some(self.process.output()).filter(|it| it.contains(line) || it.contains("FAILED"))
        });
        assert!(!output.contains("FAILED"), "{output}");
        self
    }
}

/// Deploys the example with a new certificate.
fn deploy_https(node: &Node, example: &Example) {
    let make = "cd $0 && openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
        -subj /CN=shop.lan -addext subjectAltName=DNS:shop.lan -keyout key.pem -out cert.pem && \
        cat cert.pem key.pem >site.pem";
    node.run(&["sh", "-c", make, example.dir.to_str().unwrap()])
        .ok();
    example.deploy(node, &["stack.yml", "https.yml"]);
}

fn start(sample: &str, workers: usize) -> (Cluster, Example) {
    let cluster = Cluster::start(1, workers);
    cluster.load("python");
    let node = &cluster[0];
    let example = Example::prepare(sample, node, &[node]);
    deploy_https(node, &example);
    let api = "--name api --constraint node.role==manager -l skep.route=shop.lan/api:8000";
    create_backend(node, api, "0");
    Client::start(node, &example, "reach /api 1").wait_for("PASSED");
    (cluster, example)
}

fn forwards_requests(sample: &str) {
    let (cluster, example) = start(sample, 0);
    let node = &cluster[0];
    Client::start(node, &example, "requests").wait_for("PASSED");

    let mut files = fs::read_dir(&example.dir)
        .unwrap()
        .map(|it| it.unwrap().path());
    let template = files
        .find(|it| it.extension().is_some_and(|it| it == "tmpl"))
        .unwrap();
    let edited = fs::read_to_string(&template).unwrap().replace("404", "410");
    fs::write(template, edited).unwrap();
    deploy_https(node, &example);
    Client::start(node, &example, "unrouted 410").wait_for("PASSED");
}

fn survives_changes(sample: &str) {
    let (cluster, example) = start(sample, 1);
    let node = &cluster[0];
    let client = |args: &str| Client::start(node, &example, args);
    let finish = |client: Client, name: &str| {
        fs::write(example.dir.join(name), "").unwrap();
        client.wait_for("PASSED");
    };
    let websocket = client("websocket changed").wait_for("STARTED");
    let slow = "--name slow --replicas 2 -l skep.route=shop.lan/slow:8000";
    create_backend(node, slow, "5");
    client("reach /slow 2").wait_for("PASSED");

    let load = client("load scaled GET GET POST").wait_for("STARTED");
    run(node, "service scale -d slow=8");
    client("reach /slow 8").wait_for("PASSED");
    finish(load, "scaled");

    // A task on the worker takes a request, and never answers it.
    let tasks = cluster.tasks("slow", "edge");
    let doomed = tasks.iter().find(|it| it.node == 1).unwrap();
    let held = client(&format!("held {}", doomed.hostname));
    within(TIMEOUT, "the task has the request", || {
        let logs = cluster[1].skep(&["logs", &doomed.name]);
        logs.out.contains("holding").then_some(())
    });
    let load = client("load replaced GET GET GET").wait_for("STARTED");
    cluster[1].disconnect();
    finish(held, "unplugged");
    client("reach /slow 8").wait_for("PASSED");
    finish(load, "replaced");
    finish(websocket, "changed");
}

#[test]
fn haproxy_forwards_requests() {
    forwards_requests("haproxy");
}

#[test]
fn nginx_forwards_requests() {
    forwards_requests("nginx");
}

#[test]
fn current_haproxy_forwards_requests() {
    forwards_requests("haproxy-current");
}

#[test]
fn current_haproxy_survives_slow_starters_and_a_dead_node() {
    survives_changes("haproxy-current");
}

#[test]
fn current_nginx_forwards_requests() {
    forwards_requests("nginx-current");
}

#[test]
fn current_nginx_survives_slow_starters_and_a_dead_node() {
    survives_changes("nginx-current");
}

#[test]
fn current_caddy_forwards_requests() {
    forwards_requests("caddy-current");
}

#[test]
fn current_caddy_survives_slow_starters_and_a_dead_node() {
    survives_changes("caddy-current");
}
