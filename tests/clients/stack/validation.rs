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
fn dockerd_gets_a_stack_in_steps() {
    let dockerd = Dockerd::start();
    dockerd
        .docker(&["swarm", "init", "--advertise-addr", "127.0.0.1"])
        .ok();
    let stack = |args: &str, secret: &str| {
        let text = format!(
            "services: {{web: {{image: web, secrets: [key], deploy: {{replicas: 0}}}}}}\n\
             secrets: {{key: {{{secret}}}}}"
        );
        let mut command = Command::new(skep());
        command
            .args(["-H", &dockerd.host(), "stack"])
            .args(args.split(' '));
        run_with_input(&mut command, text.as_bytes())
    };
    let deploy = "deploy --resolve-image never -c - shop";
    let own = "content: a";
    stack(deploy, "external: true").fails_with("secret not found: key");
    stack(&format!("{deploy} --rollback-on-failure"), own).fails_with("needs a skep node");
    assert!(
        stack(deploy, own)
            .ok()
            .contains("Creating network shop_default")
    );
    assert!(
        stack(deploy, own)
            .ok()
            .contains("Updating service shop_web")
    );
    stack("history shop", own).fails_with("runs an older skep or none");
}
