//! The example stacks of `docs/examples`, on one node: which service gets a request, and the
//! warnings about routes that cannot work.

use super::example::Example;
use skep_tests::{Node, within};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);

/// Returns the status and the body of the router's answer.
fn get(node: &Node, host: &str, path: &str) -> String {
    let host = format!("Host: {host}");
    let url = format!("http://{}{path}", node.address());
    let answer = node.run(&["curl", "-sm10", "-w", " %{http_code}", "-H", &host, &url]);
    answer.out.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn wait_for(node: &Node, host: &str, path: &str, expected: &str) {
    within(TIMEOUT, &format!("{host}{path} answers {expected}"), || {
        get(node, host, path).ends_with(expected).then_some(())
    });
}

/// Creates a service that answers with its name, at each path that the test asks for.
fn create_site(node: &Node, name: &str, route: &str, replicas: usize) {
    let script = format!(
        "cd /www; mkdir api; for f in index.html api/index.html api/a apix; do echo {name} >$f; done; \
         exec httpd -f -p 8000"
    );
    let create = format!(
        "service create -d --name {name} --network edge --replicas {replicas} -l skep.route={route} \
         web:1 sh -c"
    );
    let mut args: Vec<_> = create.split(' ').collect();
    args.push(&script);
    node.skep(&args).ok();
}

fn routes_by_host_and_path(sample: &str) {
    let node = Node::start("one");
    node.load("web1");
    node.skep(&["swarm", "init"]).ok();
    Example::prepare(sample, &node, &[&node]).deploy(&node, &["stack.yml"]);
    wait_for(&node, "shop.lan", "/", "404");
    let router = node
        .skep(&["ps", "-qf", "name=edge_router"])
        .ok()
        .to_owned();

    // Not a valid international name.
    create_site(&node, "typo", "xn--0.lan", 0);
    create_site(&node, "shop", "shop.lan,*.shop.lan", 1);
    create_site(&node, "api", "shop.lan/api:8000,/api/a", 1);
    create_site(&node, "idle", "idle.lan", 0);
    let expected = [
        ("shop.lan", "/", "shop 200"),
        ("shop.lan", "/api/", "api 200"),
        ("idle.lan", "/", "503"),
        ("Shop.LAN:80", "/api/a?b=/", "api 200"),
        ("shop.lan", "/apix", "shop 200"),
        ("www.shop.lan", "/api/a", "shop 200"),
        ("a.b.shop.lan", "/", "404"),
        ("shopxlan", "/", "404"),
        ("other.lan", "/api/a", "api 200"),
        ("other.lan", "/api/", "404"),
    ];
    for (host, path, answer) in expected {
        wait_for(&node, host, path, answer);
    }

    let hostile = "skep.route=a.lan;\n}return 200 \"$x\"#";
    node.skep(&["service", "update", "-d", "--label-add", hostile, "api"])
        .fails_with("invalid label \"skep.route\"");
    node.skep(&["service", "scale", "-d", "api=0", "idle=1"])
        .ok();
    wait_for(&node, "idle.lan", "/", "idle 200");
    wait_for(&node, "shop.lan", "/api/", "503");
    node.skep(&["service", "rm", "api"]).ok();
    wait_for(&node, "shop.lan", "/api/", "shop 200");
    let now = node.skep(&["ps", "-qf", "name=edge_router"]);
    assert_eq!(now.ok(), router, "the router reloads without a restart");
}

#[test]
fn haproxy_routes_by_host_and_path() {
    routes_by_host_and_path("haproxy");
}

#[test]
fn current_nginx_routes_by_host_and_path() {
    routes_by_host_and_path("nginx-current");
}

#[test]
fn current_caddy_routes_by_host_and_path() {
    routes_by_host_and_path("caddy-current");
}

#[test]
fn current_haproxy_routes_by_host_and_path() {
    routes_by_host_and_path("haproxy-current");
}

#[test]
fn a_route_that_cannot_work_is_warned_of() {
    let node = Node::start("one");
    node.load("web1");
    node.skep(&["swarm", "init"]).ok();
    let run = |args: &str| {
        let output = node.skep(&args.split(' ').collect::<Vec<_>>());
        format!("{}{}", output.out, output.err)
    };
    // The router is created after the service that it serves.
    let stack = "
services:
  app: {image: 'web:1', deploy: {replicas: 0, labels: [skep.route=shop.lan]}}
  lost: {image: 'web:1', networks: [back], deploy: {replicas: 0, labels: [skep.route=lost.lan]}}
  router: {image: 'web:1', configs: [routes], deploy: {replicas: 0}}
networks: {back: {}}
configs: {routes: {file: routes.tmpl, template_driver: catalog}}
";
    let file = node.dir().join("stack.yml");
    std::fs::write(&file, stack).unwrap();
    std::fs::write(node.dir().join("routes.tmpl"), "{{routes}}").unwrap();
    let lost = "service s_lost shares no network with a router";
    let said = run(&format!("stack deploy -d -c {} s", file.display()));
    assert!(said.contains(lost), "{said}");
    assert_eq!(said.matches("shares no network").count(), 1, "{said}");

    let taken = "services aaa and s_app both have the route shop.lan";
    let said = run(
        "service create -d --name aaa --replicas 0 --network s_default -l skep.route=shop.lan web:1",
    );
    assert!(said.contains(taken) && !said.contains(lost), "{said}");
    let said = run("doctor");
    assert!(said.contains(taken) && said.contains(lost), "{said}");
    run("service rm aaa");
    let said = run("service update -d --network-add s_default s_lost") + &run("doctor");
    assert!(!said.contains(taken) && !said.contains(lost), "{said}");
}
