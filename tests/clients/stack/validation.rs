//! A stack is checked whole before anything changes, by the leader or by the client.

use skep_tests::{Dockerd, Node, run_with_input, skep, until};
use std::fs;
use std::process::Command;

#[test]
fn a_refused_deploy_changes_nothing() {
    let node = Node::start("whole");
    node.load("web1");
    node.skep(&["swarm", "init"]).ok();
    let path = |name: &str| node.dir().join(name).display().to_string();
    let file = path("stack.yml");
    let bundle = path("shop.skep");
    let write = |keys: &str| {
        let text = format!(
            "services: {{app: {{image: 'web:1', ports: ['80:80']}}, web: {{image: 'web:1', {keys}}}}}\n\
             configs: {{page: {{content: a}}}}\nsecrets: {{key: {{external: true}}}}"
        );
        fs::write(&file, text).unwrap();
    };
    for (keys, error, is_found_offline) in [
        (
            "deploy: {labels: {skep.sticky: maybe}}",
            "must be true or false",
            true,
        ),
        ("hostname: '{{.Station}}'", "expanding hostname", true),
        ("ports: ['80:81']", "already in use", false),
        ("secrets: [key]", "secret not found: key", false),
    ] {
        write(keys);
        node.skep(&["stack", "deploy", "-c", &file, "shop"])
            .fails_with(error);
        let config = node.skep(&["stack", "config", "-c", &file]);
        assert_eq!(
            config.exits(0).err.contains(error),
            is_found_offline,
            "{config}"
        );
        let mut bundled = node.skep(&["bundle", "create", &file, "-o", &bundle]);
        if !is_found_offline {
            bundled = node.skep(&["bundle", "deploy", &bundle]);
        }
        bundled.fails_with(error);
        for noun in ["service", "config", "network"] {
            assert!(!node.skep(&[noun, "ls"]).ok().contains("shop"), "{noun}");
        }
    }
    write("environment: {TOPIC: 'site/{{ .Station }}/up'}, command: env");
    node.skep(&["stack", "deploy", "-c", &file, "shop"]).ok();
    until("the text reaches the container", || {
        let log = node.skep(&["service", "logs", "shop_web"]).out;
        log.contains("TOPIC=site/{{ .Station }}/up").then_some(())
    });
}

#[test]
fn dockerd_gets_no_stack() {
    let dockerd = Dockerd::start();
    let stack = |args: &str| {
        let mut command = Command::new(skep());
        command
            .args(["-H", &dockerd.host(), "stack"])
            .args(args.split(' '));
        run_with_input(&mut command, b"services: {web: {image: web}}")
    };
    stack("deploy -c - shop").fails_with("is a Docker daemon");
    stack("history shop").fails_with("runs an older skep or none");
}
