//! Tests stack deployment: both clients produce the same result, and removal leaves nothing behind.

use skep_tests::{Client, Node, until};
use std::fs;

const STACK: &str = r#"
services:
  web:
    image: web:1
    ports: ["8000:8000"]
    networks: [front]
    secrets: [password]
    configs: [{source: page, target: /www/page, mode: 0444}]
    deploy:
      replicas: 2
      update_config: {order: start-first}
  worker:
    image: web:1
    environment: {LEVEL: "7"}
    networks: {front: {}, back: {aliases: [helper]}}
networks: {front: {}, back: {internal: true}}
secrets: {password: {file: password}}
configs: {page: {file: page, labels: {skep.rotate: "true"}}}
"#;
/// Filter that matches the stack's objects.
const STACK_FILTER: &str = "label=com.docker.stack.namespace=shop";
const LIST_RUNNING_TASKS: [&str; 6] = [
    "stack",
    "ps",
    "-q",
    "--filter",
    "desired-state=running",
    "shop",
];

#[test]
fn both_clients_deploy_the_same_stack_and_rm_removes_all_of_it() {
    let node = Node::start("stacks");
    node.load("web1");
    node.docker(&["swarm", "init"]).ok();
    let dir = node.dir();
    let file = dir.join("stack.yml");
    for (name, text) in [("stack.yml", STACK), ("password", "s3"), ("page", "hello")] {
        fs::write(dir.join(name), text).expect("a file can be written");
    }
    let file = file.to_string_lossy();
    let deploy = ["stack", "deploy", "-c", &file, "shop"];
    let deploy_and_wait = [&deploy[..4], &["--detach=false", "shop"]].concat();
    let created = node.skep(&deploy_and_wait);
    for line in ["Creating service shop_web", "Service shop_worker converged"] {
        assert!(created.ok().contains(line), "{line}: {created}");
    }
    let tasks = until("three tasks run", || {
        let tasks = node.skep(&LIST_RUNNING_TASKS);
        let page = node.http_get(8000);
        (tasks.lines().len() == 3 && page.out.contains("web 1")).then(|| tasks.out.clone())
    });
    // Wait for convergence, or the two clients may see different replica counts.
    until("all of them are up", || {
        let counts = ["stack", "services", "--format", "{{.Replicas}}", "shop"];
        let counts = node.docker(&counts).out;
        (counts.contains("2/2") && counts.contains("1/1")).then_some(())
    });
    let services = "{{.Name}} {{.Mode}} {{.Replicas}} {{.Image}} {{.Ports}}";
    let placed = "{{.Name}} {{.Image}} {{.Node}} {{.DesiredState}} {{.Ports}}";
    for args in [
        &["stack", "ls", "--format", "{{.Name}} {{.Services}}"][..],
        &["stack", "services", "--format", services, "shop"],
        &["stack", "ps", "--format", placed, "shop"],
    ] {
        let theirs = node.docker(args);
        let ours = node.skep(args);
        assert!(ours.ok().contains("shop"), "{ours}");
        assert_eq!(theirs.ok(), ours.ok(), "{args:?}");
    }
    let specs = || {
        let services = node.api("GET", "/services", None);
        let services = services.json.as_array().expect("a list").clone();
        let specs = services
            .into_iter()
            .map(|mut service| service["Spec"].take());
        specs.collect::<Vec<_>>()
    };
    let before = specs();
    let again = node.docker(&deploy);
    assert!(again.ok().contains("Updating service shop_web"), "{again}");
    assert_eq!(specs(), before);
    assert_eq!(
        node.skep(&LIST_RUNNING_TASKS).out,
        tasks,
        "no task may be replaced"
    );

    // Change the config and deploy with the docker client. Only tasks that use the config are
    // replaced.
    fs::write(dir.join("page"), "good day").expect("a file can be written");
    let worker = node.skep(&["service", "ps", "-q", "shop_worker"]).out;
    node.docker(&deploy).ok();
    until("the new page is served", || {
        let page = format!("http://{}:8000/page", node.address());
        node.lan().get(&page).out.contains("good day").then_some(())
    });
    assert_eq!(
        node.skep(&["service", "ps", "-q", "shop_worker"]).out,
        worker
    );
    fs::write(dir.join("password"), "s4").expect("a file can be written");
    node.skep(&deploy)
        .fails_with("give it the label skep.rotate=true");
    node.skep(&["stack", "rm", "shop"]).ok();
    for noun in ["service", "secret", "config", "network"] {
        let left = node.skep(&[noun, "ls", "-q", "--filter", STACK_FILTER]);
        assert_eq!(left.ok(), "", "{noun}s are left");
    }
}

const EXTENSIONS_STACK: &str = r#"
x-skep-depends: true
services:
  busy:
    image: web:1
    command: [sh, -c, "while true; do true; done"]
    deploy:
      labels: {skep.autoscale.max: "2", skep.autoscale.cpu: "50"}
      resources: {limits: {cpus: "0.2"}}
  nightly:
    image: web:1
    command: ["true"]
    deploy: {mode: replicated-job, schedule: {cron: "0 3 29 2 *", zone: Europe/Berlin}}
  web:
    image: web:1
    depends_on: {nightly: {condition: service_completed_successfully}}
"#;

#[test]
fn labels_enable_autoscaling_schedules_and_dependencies() {
    let node = Node::start("beyond");
    node.load("web1");
    node.skep(&["swarm", "init"]).ok();
    let file = node.dir().join("stack.yml");
    fs::write(&file, EXTENSIONS_STACK).expect("a file can be written");
    let file = file.to_string_lossy();
    let deploy = ["stack", "deploy", "-c", &file, "shop"];
    node.skep(&deploy).ok();
    let states = |service: &str| {
        let format = "{{.CurrentState}} {{.Error}}";
        node.skep(&["service", "ps", "--no-trunc", "--format", format, service])
    };
    until("the web waits", || {
        let web = states("shop_web");
        web.out
            .contains("waits for service shop_nightly to be completed")
            .then_some(())
    });
    assert_eq!(
        states("shop_nightly").out,
        "",
        "the job must not run before its schedule"
    );
    // Creating a scheduled job does not block the client until the job runs.
    let schedule = "skep.schedule=0 3 29 2 *";
    let args = "service create --name leap --mode replicated-job --label";
    let args: Vec<&str> = args.split(' ').chain([schedule, "web:1", "true"]).collect();
    let created = node.skep(&args);
    assert!(created.ok().contains("runs on its schedule"), "{created}");
    // `service update --force` from the docker client runs the job outside its schedule.
    let force = ["service", "update", "--detach", "--force", "shop_nightly"];
    node.docker(&force).ok();
    until("the web runs", || {
        states("shop_web").out.starts_with("Running").then_some(())
    });

    let busy = until("a busy service has two tasks", || {
        let busy = states("shop_busy");
        (busy.out.matches("Running").count() == 2).then_some(busy)
    });
    let reason = "shop_busy was scaled from 1 to 2: each task uses ";
    assert!(busy.err.contains(reason), "{busy}");
    // The stack file still specifies one replica.
    let again = node.skep(&deploy);
    assert!(again.ok().contains("Updating service shop_busy"), "{again}");
    assert!(again.err.contains("shop_busy has 2 replicas"), "{again}");
    assert_eq!(states("shop_busy").out.matches("Running").count(), 2);
}

/// The stack as first deployed. `ONE_SERVICE` is the same stack with one service removed.
const TWO_SERVICES: &str = "services: {web: {image: 'web:1'}, old: {image: 'web:1'}}";
const ONE_SERVICE: &str = "services: {web: {image: 'web:1'}}";

#[test]
fn stack_deploy_honors_prune_and_resolve_image() {
    let node = Node::start("flags");
    node.load("web1");
    node.load("busybox");
    node.docker(&["tag", "web:1", "web:first"]).ok();
    node.docker(&["swarm", "init"]).ok();
    let file = node.dir().join("stack.yml");
    let path = file.to_string_lossy();
    for client in Client::BOTH {
        let deploy = |text: &str, flags: &[&str]| {
            fs::write(&file, text).expect("a file can be written");
            let head = ["stack", "deploy", "-c", &path];
            let output = node.client(client, &[&head[..], flags, &["flags"]].concat());
            output.ok();
            let names = ["stack", "services", "--format", "{{.Name}}", "flags"];
            let mut names: Vec<String> = node.docker(&names).out.lines().map(Into::into).collect();
            names.sort_unstable();
            names
        };
        let image = || {
            let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
            let args = ["service", "inspect", "--format", format, "flags_web"];
            node.docker(&args).ok().to_owned()
        };
        assert_eq!(
            deploy(TWO_SERVICES, &["--resolve-image", "never"]),
            ["flags_old", "flags_web"]
        );
        assert_eq!(image(), "web:1");
        assert_eq!(
            deploy(ONE_SERVICE, &[]),
            ["flags_old", "flags_web"],
            "nothing is pruned without --prune"
        );
        let first = image();
        assert!(first.starts_with("web:1@sha256:"), "{first}");
        assert_eq!(
            deploy(ONE_SERVICE, &["--prune", "--with-registry-auth"]),
            ["flags_web"]
        );

        // Point the tag at another image and leave the stack file unchanged.
        node.docker(&["tag", "busybox", "web:1"]).ok();
        for flag in ["never", "changed"] {
            deploy(ONE_SERVICE, &["--resolve-image", flag]);
            assert_eq!(image(), first, "{flag}");
        }
        deploy(ONE_SERVICE, &["--resolve-image", "always"]);
        assert_ne!(image(), first);
        node.docker(&["tag", "web:first", "web:1"]).ok();
        deploy(
            &ONE_SERVICE.replace("web:1", "web:first"),
            &["--resolve-image", "changed"],
        );
        assert!(image().starts_with("web:first@sha256:"), "{}", image());
        node.docker(&["stack", "rm", "flags"]).ok();
    }
}
