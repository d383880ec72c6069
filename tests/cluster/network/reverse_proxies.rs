//! Runs nginx and HAProxy in front of a service, with the settings that their manuals recommend for
//! dynamic backends. They must discover the tasks through DNS and track changes.

use skep_tests::{Cluster, Node, Task, until, within};
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

/// Timeout that covers the DNS TTL, the proxy's polling interval and a busy machine.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of requests used to identify the backends. They miss one of three backends about once in
/// 10^5 tries, and the check then repeats.
const REQUESTS: usize = 30;

const NGINX: &str = "daemon off; error_log stderr; events {}
http {
    access_log off;
    resolver 127.0.0.11 valid=1s ipv6=off;
    server {
        listen 80;
        location / { set $tasks tasks.web; proxy_pass http://$tasks:80; }
    }
}
";

const HAPROXY: &str = "defaults
    mode http
    timeout connect 1s
    timeout client 10s
    timeout server 10s
    option redispatch 1
resolvers names
    nameserver node 127.0.0.11:53
    accepted_payload_size 4096
    resolve_retries 3
    timeout resolve 500ms
    hold valid 1s
listen by-address
    bind :80
    server-template web 8 tasks.web:80 check inter 500ms resolvers names init-addr none
listen by-service
    bind :81
    server-template web 8 _80._tcp.web check inter 500ms resolvers names init-addr none
";

#[test]
fn proxies_discover_tasks_by_dns_and_track_scaling() {
    let cluster = Cluster::start(1, 1);
    for image in ["nginx", "haproxy"] {
        cluster.load(image);
    }
    cluster[0]
        .docker(&["network", "create", "-d", "overlay", "front"])
        .ok();
    let args = "service create -d --name web --network front --replicas 1 nginx:sample";
    cluster[0].docker(&args.split(' ').collect::<Vec<_>>()).ok();
    create_proxy(
        &cluster[0],
        "nginx",
        "/etc/nginx/nginx.conf",
        NGINX,
        &["80:80"],
    );
    let ports = ["81:80", "82:81"];
    create_proxy(
        &cluster[0],
        "haproxy",
        "/etc/haproxy/haproxy.cfg",
        HAPROXY,
        &ports,
    );
    for replicas in [1, 3, 2] {
        let scale = format!("web={replicas}");
        cluster[0].docker(&["service", "scale", "-d", &scale]).ok();
        let tasks = cluster.wait_for_addresses("web", "front", replicas);
        for (port, proxy) in [(80, "nginx"), (81, "haproxy"), (82, "haproxy, by service")] {
            wait_for_backends(&cluster[0], port, proxy, &tasks);
        }
    }
}

/// Creates a proxy service on the manager, with `settings` bind-mounted at `target`.
fn create_proxy(node: &Node, name: &str, target: &str, settings: &str, ports: &[&str]) {
    let file = node.dir().join(name);
    fs::write(&file, settings).expect("the settings can be written");
    let mount = format!(
        "type=bind,source={},target={target},readonly",
        file.display()
    );
    let service = format!("front-{name}");
    let image = format!("{name}:sample");
    let args = [
        "service",
        "create",
        "-d",
        "--name",
        &service,
        "--network",
        "front",
    ];
    let flags = ["--constraint", "node.role==manager", "--mount", &mount];
    let ports = ports.iter().flat_map(|port| ["-p", port]);
    let args = args.into_iter().chain(flags).chain(ports).chain([&*image]);
    node.docker(&args.collect::<Vec<_>>()).ok();
}

/// Waits until the proxy forwards to exactly these tasks and no request fails.
fn wait_for_backends(node: &Node, port: u16, proxy: &str, tasks: &[Task]) {
    let url = format!("http://{}:{port}/host", node.address());
    let hosts: BTreeSet<&str> = tasks.iter().map(|task| task.hostname.as_str()).collect();
    until(&format!("{proxy} answers"), || {
        (node.lan().get(&url).code == 0).then_some(())
    });
    within(DISCOVERY_TIMEOUT, &format!("{proxy} follows"), || {
        let urls = vec![url.as_str(); REQUESTS];
        let args = ["curl", "-sS", "--fail", "--max-time", "5"];
        let output = node.lan().run(&[&args[..], &urls].concat());
        let backends: BTreeSet<&str> = output.lines().into_iter().collect();
        (output.code == 0 && backends == hosts).then_some(())
    });
}
