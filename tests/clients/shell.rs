//! The client in a shell: contexts, completion, man pages, suggestions and pasted text.

use crate::runtime::{node, sh};
use skep_tests::{Board, Client, Cluster, Lan, Ran, run, skep};
use std::fs;
use std::process::Command;
use std::sync::Arc;

#[test]
fn contexts_select_the_node_as_in_docker() {
    let lan = Arc::new(Lan::new());
    let (near, far) = (Board::start_in(&lan, "near"), Board::start_in(&lan, "far"));
    let endpoint = format!("host={}", far.host());
    near.docker(&["context", "create", "prod", "--docker", &endpoint])
        .ok();
    let config = near.folder().join("docker");
    let name = |words: &[&str], variables: &[(&str, &str)]| -> Ran {
        let mut command = near.client_command(Client::Skep);
        command
            .env_remove("SKEP_HOST")
            .envs(variables.iter().copied());
        run(command.args(words).args(["info", "-f", "{{.Name}}"]))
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
    name(&["-c", "typo"], &[]).refuses("context not found");
    name(&["-c", "prod", "-H", &near.host()], &[]).refuses("conflicting options");
    fs::write(config.join("config.json"), r#"{"currentContext": "prod"}"#).unwrap();
    let elsewhere = [("DOCKER_HOST", ""), ("DOCKER_CONFIG", "/nonexistent")];
    assert_eq!(
        name(&["--config", config.to_str().unwrap()], &elsewhere).ok(),
        "far"
    );
}

#[test]
fn three_shells_complete_commands_flags_and_names() {
    let board = node();
    sh(
        &board,
        "skep swarm init && skep service create -d --replicas 0 --name website busybox",
    )
    .ok();
    std::os::unix::fs::symlink(skep(), board.folder().join("skep")).unwrap();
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
                .env("SKEP_HOST", board.host());
            command.env("HOME", board.folder());
            let ran = run(command.env(
                "PATH",
                format!("{}:/usr/bin:/bin", board.folder().display()),
            ));
            assert!(
                ran.out.contains(word) && ran.err.is_empty(),
                "{line}: {ran}"
            );
        }
    }
}

#[test]
fn man_pages_render_without_warnings() {
    let board = Board::prepare(&Arc::new(Lan::new()), "one");
    let directory = board.folder().join("man1");
    board.skep(&["man", directory.to_str().unwrap()]).ok();
    for (page, words) in [
        ("skep", "skep-service"),
        ("skep-agent", "--data-dir"),
        ("skep-service-create", "skep.sticky=true"),
        ("skep-run", "skep run -d --name web"),
    ] {
        let mut groff = Command::new("groff");
        let ran = run(groff
            .args(["-man", "-Tutf8", "-ww", "-P-cbou"])
            .arg(directory.join(format!("{page}.1"))));
        assert!(ran.ok().contains(words) && ran.err.is_empty(), "{ran}");
    }
}

#[test]
fn error_messages_suggest_a_fix_or_show_the_cause() {
    let board = node();
    board
        .skep(&["servce", "ls"])
        .refuses("Did you mean 'skep service'?");
    board
        .skep(&["service", "craete"])
        .refuses("Did you mean 'skep service create'?");
    board
        .skep(&["service", "create", "--replica", "2", "x"])
        .refuses("Did you mean '--replicas'?");
    board
        .skep(&["node", "ls"])
        .refuses("Use \"skep swarm init\"");
    board.skep(&["swarm", "init"]).ok();
    let job = [
        "--mode",
        "replicated-job",
        "--restart-condition",
        "none",
        "busybox",
        "nope",
    ];
    let creating = board.beside(Client::Skep, &[&["service", "create"], &job[..]].concat());
    skep_tests::until("the cause is shown", || {
        creating
            .said()
            .contains("\"nope\": executable file not found")
            .then_some(())
    });
}

#[test]
fn a_pasted_token_and_address_may_have_line_ends() {
    let cluster = Cluster::apart(2);
    cluster.init();
    let (token, remote) = (
        format!(" {}\r\n", cluster.token("worker")),
        cluster.remote(0) + "\r",
    );
    cluster[1]
        .skep(&["swarm", "join", "--token", &token, &remote])
        .ok();
}

#[test]
fn a_ca_key_may_have_any_form_that_openssl_writes() {
    let board = node();
    sh(&board, "skep swarm init").ok();
    let directory = board.folder().display().to_string();
    let rotate = |generate: &str| {
        let certify =
            "openssl req -x509 -key key -passin pass:word -subj /CN=ca -days 900 -out cert";
        let rotate = "skep swarm ca --rotate -q --ca-cert cert --ca-key key";
        sh(
            &board,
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
    rotate("genrsa -aes128 -passout pass:word 2048").refuses("it is encrypted");
}
