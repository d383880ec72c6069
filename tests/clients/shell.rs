//! The client in a shell: contexts, completion, man pages, suggestions and pasted text.

use crate::runtime::{sh, start_node};
use skep_tests::{Client, Cluster, CmdOutput, Lan, Node, run, skep};
use std::fs;
use std::process::Command;
use std::sync::Arc;

#[test]
fn contexts_select_the_node_as_in_docker() {
    let lan = Arc::new(Lan::new());
    let local = Node::start_in(&lan, "near");
    let remote = Node::start_in(&lan, "far");
    let endpoint = format!("host={}", remote.host());
    local
        .docker(&["context", "create", "prod", "--docker", &endpoint])
        .ok();
    let config = local.dir().join("docker");
    let name = |args: &[&str], variables: &[(&str, &str)]| -> CmdOutput {
        let mut command = local.client_command(Client::Skep);
        command
            .env_remove("SKEP_HOST")
            .envs(variables.iter().copied());
        run(command.args(args).args(["info", "-f", "{{.Name}}"]))
    };
    assert_eq!(name(&["-c", "prod"], &[]).ok(), "far");
    assert_eq!(name(&["--context", "default"], &[]).ok(), "near");
    assert_eq!(
        name(&[], &[("DOCKER_HOST", ""), ("DOCKER_CONTEXT", "prod")]).ok(),
        "far"
    );
    let overridden = name(&[], &[("DOCKER_CONTEXT", "prod")]);
    assert!(
        overridden.ok() == "near" && overridden.err.contains("is ignored"),
        "{overridden}"
    );
    name(&["-c", "typo"], &[]).fails_with("context not found");
    name(&["-c", "prod", "-H", &local.host()], &[]).fails_with("conflicting options");
    fs::write(config.join("config.json"), r#"{"currentContext": "prod"}"#).unwrap();
    let elsewhere = [("DOCKER_HOST", ""), ("DOCKER_CONFIG", "/nonexistent")];
    assert_eq!(
        name(&["--config", config.to_str().unwrap()], &elsewhere).ok(),
        "far"
    );
}

#[test]
fn three_shells_complete_commands_flags_and_names() {
    let node = start_node();
    sh(
        &node,
        "skep swarm init && skep service create -d --replicas 0 --name website busybox",
    )
    .ok();
    std::os::unix::fs::symlink(skep(), node.dir().join("skep")).unwrap();
    let bash = r#"source <(skep completion bash); COMP_LINE=$LINE COMP_POINT=${#LINE}; _skep; echo "${COMPREPLY[@]}""#;
    let zsh = r#"compdef() { :; }; _describe() { print -l -- ${found%%[^\\]:*} $found; }; source <(skep completion zsh)
        words=(${=LINE}); CURRENT=$#words; _skep"#;
    let fish = "skep completion fish | source; complete -C $LINE";
    for (shell, script) in [("bash", bash), ("zsh", zsh), ("fish", fish)] {
        for (line, word) in [
            ("skep serv", "service"),
            ("skep service ro", "rollback"),
            ("skep service create --repl", "--replicas"),
            ("skep agent --json", "--json-logs"),
            ("skep service logs -f web", "website"),
            ("skep run --rm busy", "busybox"),
        ] {
            let mut command = Command::new(shell);
            command
                .args(["-c", script])
                .env("LINE", line)
                .env("SKEP_HOST", node.host());
            command.env("HOME", node.dir());
            let output =
                run(command.env("PATH", format!("{}:/usr/bin:/bin", node.dir().display())));
            assert!(
                output.out.contains(word) && output.err.is_empty(),
                "{line}: {output}"
            );
        }
    }
}

#[test]
fn man_pages_render_without_warnings() {
    let node = Node::prepare(&Arc::new(Lan::new()), "one");
    let directory = node.dir().join("man1");
    node.skep(&["man", directory.to_str().unwrap()]).ok();
    for (page, args) in [
        ("skep", "skep-service"),
        ("skep-agent", "--data-dir"),
        ("skep-service-create", "skep.devices=/dev/ttyUSB0"),
        ("skep-run", "skep run -d --name web"),
    ] {
        let mut groff = Command::new("groff");
        let output = run(groff
            .args(["-man", "-Tutf8", "-ww", "-P-cbou"])
            .arg(directory.join(format!("{page}.1"))));
        assert!(
            output.ok().contains(args) && output.err.is_empty(),
            "{output}"
        );
    }
}

#[test]
fn error_messages_suggest_a_fix_or_show_the_cause() {
    let node = start_node();
    node.skep(&["servce", "ls"])
        .fails_with("Did you mean 'skep service'?");
    node.skep(&["service", "craete"])
        .fails_with("Did you mean 'skep service create'?");
    node.skep(&["service", "create", "--replica", "2", "x"])
        .fails_with("Did you mean '--replicas'?");
    node.skep(&["node", "ls"])
        .fails_with("Use \"skep swarm init\"");
    node.skep(&["swarm", "init"]).ok();
    let job = [
        "--mode",
        "replicated-job",
        "--restart-condition",
        "none",
        "busybox",
        "nope",
    ];
    let creating = node.spawn_client(Client::Skep, &[&["service", "create"], &job[..]].concat());
    skep_tests::until("the cause is shown", || {
        creating
            .output()
            .contains("\"nope\": executable file not found")
            .then_some(())
    });
}

#[test]
fn a_pasted_token_and_address_may_have_line_ends() {
    let cluster = Cluster::unjoined(2);
    cluster.init();
    let token = format!(" {}\r\n", cluster.token("worker"));
    let remote = cluster.join_address(0) + "\r";
    cluster[1]
        .skep(&["swarm", "join", "--token", &token, &remote])
        .ok();
}

#[test]
fn a_ca_key_may_have_any_form_that_openssl_writes() {
    let node = start_node();
    sh(&node, "skep swarm init").ok();
    let directory = node.dir().display().to_string();
    let rotate = |generate: &str| {
        let certify =
            "openssl req -x509 -key key -passin pass:word -subj /CN=ca -days 900 -out cert";
        let rotate = "skep swarm ca --rotate -q --ca-cert cert --ca-key key";
        sh(
            &node,
            &format!("cd {directory} && openssl {generate} > key && {certify} && {rotate}"),
        )
    };
    for generate in [
        "ecparam -genkey -name prime256v1",
        "ecparam -genkey -name secp384r1",
        "genrsa -traditional 2048",
    ] {
        rotate(generate).ok();
    }
    rotate("genrsa -aes128 -passout pass:word 2048").fails_with("it is encrypted");
}
