//! Runs nginx and HAProxy in front of a service, with the settings that their manuals recommend for
//! dynamic backends. They must discover the tasks through DNS and track changes.

use skep_tests::{Board, Cluster, Task, until, within};
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

/// Timeout that covers the DNS TTL, the proxy's polling interval and a busy machine.
const FOLLOWING: Duration = Duration::from_secs(30);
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
    let cluster = Cluster::of(1, 1);
    for image in ["nginx", "haproxy"] {
        cluster.load(image);
    }
    cluster[0]
        .docker(&["network", "create", "-d", "overlay", "front"])
        .ok();
    let words = "service create -d --name web --network front --replicas 1 nginx:sample";
    cluster[0]
        .docker(&words.split(' ').collect::<Vec<_>>())
        .ok();
    front(
        &cluster[0],
        "nginx",
        "/etc/nginx/nginx.conf",
        NGINX,
        &["80:80"],
    );
    let ports = ["81:80", "82:81"];
    front(
        &cluster[0],
        "haproxy",
        "/etc/haproxy/haproxy.cfg",
        HAPROXY,
        &ports,
    );
    for replicas in [1, 3, 2] {
        let scale = format!("web={replicas}");
        cluster[0].docker(&["service", "scale", "-d", &scale]).ok();
        let tasks = cluster.tasks_of("web", "front", replicas);
        for (port, proxy) in [(80, "nginx"), (81, "haproxy"), (82, "haproxy, by service")] {
            follows(&cluster[0], port, proxy, &tasks);
        }
    }
}

/// Creates a proxy service on the manager, with `settings` bind-mounted at `at`.
fn front(board: &Board, name: &str, at: &str, settings: &str, ports: &[&str]) {
    let file = board.folder().join(name);
    fs::write(&file, settings).expect("the settings can be written");
    let mount = format!("type=bind,source={},target={at},readonly", file.display());
    let (service, image) = (format!("front-{name}"), format!("{name}:sample"));
    let words = [
        "service",
        "create",
        "-d",
        "--name",
        &service,
        "--network",
        "front",
    ];
    let there = ["--constraint", "node.role==manager", "--mount", &mount];
    let ports = ports.iter().flat_map(|port| ["-p", port]);
    let words = words.into_iter().chain(there).chain(ports).chain([&*image]);
    board.docker(&words.collect::<Vec<_>>()).ok();
}

/// Waits until the proxy forwards to exactly these tasks and no request fails.
fn follows(board: &Board, port: u16, proxy: &str, tasks: &[Task]) {
    let url = format!("http://{}:{port}/host", board.address());
    let hosts: BTreeSet<&str> = tasks.iter().map(|task| task.hostname.as_str()).collect();
    until(&format!("{proxy} answers"), || {
        (board.lan().get(&url).code == 0).then_some(())
    });
    within(FOLLOWING, &format!("{proxy} follows"), || {
        let urls = vec![url.as_str(); REQUESTS];
        let words = ["curl", "-sS", "--fail", "--max-time", "5"];
        let ran = board.lan().run(&[&words[..], &urls].concat());
        let heard: BTreeSet<&str> = ran.lines().into_iter().collect();
        (ran.code == 0 && heard == hosts).then_some(())
    });
}
