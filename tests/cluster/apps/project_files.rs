//! Tests how the files that services mount from their project reach the nodes.

use skep_tests::{Client, Cluster, CmdOutput, Node, dir_contains, run, until, write_script};
use std::fs::{self, File};
use std::os::unix::fs::{chown, symlink};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;

const SLEEPER: &str = "image: busybox, command: [sleep, 1d], stop_signal: KILL, restart: always";

pub(super) fn skep_in(node: &Node, dir: &Path, command: &str) -> CmdOutput {
    run(node
        .client_command(Client::Skep)
        .current_dir(dir)
        .args(command.split_whitespace()))
}

/// Waits for a running container of the service, and returns its node and its ID.
pub(super) fn container(cluster: &Cluster, service: &str) -> (usize, String) {
    let filter = format!("label=com.docker.swarm.service.name={service}");
    until(&format!("{service} runs"), || {
        cluster.running().find_map(|number| {
            Some((
                number,
                cluster[number]
                    .skep(&["ps", "-q", "-f", &filter])
                    .out
                    .lines()
                    .next()?
                    .to_owned(),
            ))
        })
    })
}

/// Waits until a script succeeds in the service's container and prints these words.
fn prints(cluster: &Cluster, service: &str, script: &str, words: &str) {
    until(&format!("{script} prints {words}"), || {
        let (number, id) = container(cluster, service);
        let output = cluster[number].skep(&["exec", &id, "sh", "-ec", script]);
        (output.code == 0 && output.out.split_whitespace().eq(words.split_whitespace()))
            .then_some(())
    });
}

/// Writes files of the project `shop`, and returns its directory.
fn write(node: &Node, files: &[(&str, &str)]) -> PathBuf {
    let dir = node.dir().join("shop");
    for (path, text) in files {
        fs::create_dir_all(dir.join(path).parent().unwrap()).unwrap();
        fs::write(dir.join(path), format!("{text}\n")).unwrap();
    }
    dir
}

/// Returns a swarm, and a project that its manager does not see.
fn remote_project() -> (Cluster, PathBuf) {
    let mut cluster = Cluster::unjoined(2);
    let stack = format!(
        "services:
  app: {{{SLEEPER}, user: '1000', volumes: [./conf:/conf, ./var/data:/data, ./run.sh:/run.sh]}}
  web: {{{SLEEPER}, volumes: ['./site:/site:ro']}}"
    );
    let dir = write(
        &cluster[0],
        &[
            ("compose.yaml", &stack),
            ("conf/a", "a1"),
            ("conf/b", "b1"),
            ("site/page", "p1"),
        ],
    );
    write_script(&dir.join("run.sh"), "echo r1");
    chown(dir.join("conf/b"), Some(1000), None).unwrap();
    cluster[0].stop_agent();
    cluster[0].set_private_mounts(&format!("mount -t tmpfs none {}", dir.display()));
    cluster[0].start_agent();
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster[0].load("busybox");
    (cluster, dir)
}

#[test]
fn no_directory_stands_in_for_files_that_stay_on_the_client() {
    let (cluster, dir) = remote_project();
    let deployed = skep_in(&cluster[0], &dir, "stack deploy shop");
    assert!(
        deployed.code == 0 && deployed.err.contains("/run.sh is not sent"),
        "{deployed}"
    );
    let label = r#"{{index .Spec.Labels "skep.create-dirs"}}"#;
    assert_eq!(
        cluster[0]
            .skep(&["service", "inspect", "-f", label, "shop_app"])
            .ok(),
        "/data"
    );
}

#[test]
fn a_remote_deploy_updates_files_and_keeps_what_the_application_wrote() {
    let (mut cluster, dir) = remote_project();
    let skep =
        |cluster: &Cluster, command: &str| skep_in(&cluster[0], &dir, command).ok().to_owned();
    let set = |cluster: &Cluster, number, to| {
        skep(
            cluster,
            &format!("node update --availability {to} {}", cluster.id_of(number)),
        )
    };
    set(&cluster, 0, "pause");
    skep(&cluster, "stack deploy --compose");
    prints(
        &cluster,
        "shop_app",
        "echo own >/conf/b; echo d >/data/d; /run.sh",
        "r1",
    );
    let web = container(&cluster, "shop_web");
    set(&cluster, 0, "active");

    write(
        &cluster[0],
        &[
            ("conf/a", "a2"),
            ("conf/b", "b2"),
            ("site/page", "p1"),
            ("run.sh", "#!/bin/sh\necho r2"),
            ("var/data/d", "pc"),
            ("var/data/pc", "pc"),
        ],
    );
    skep(&cluster, "stack deploy --compose");
    let all = "cat /conf/* /data/*; /run.sh; touch /data/d /data";
    prints(&cluster, "shop_app", all, "a2 own d r2");
    assert!(
        cluster[1]
            .log()
            .contains("./conf/b, ./var/data/d, ./var/data/pc")
    );
    assert_eq!(container(&cluster, "shop_web"), web);

    for number in 0..2 {
        cluster[number].skep(&["image", "prune", "-af"]).ok();
    }
    prints(
        &cluster,
        "shop_web",
        "cat /site/page; ! touch /site/page",
        "p1",
    );
    skep(&cluster, "stack rollback shop");
    prints(&cluster, "shop_app", all, "a1 own d r1");
    cluster[1].reboot();
    prints(&cluster, "shop_app", all, "a1 own d r1");

    set(&cluster, 1, "drain");
    until("the whole project waits for its data", || {
        let tasks = skep(&cluster, "service ps --no-trunc shop_web");
        tasks.contains("its project's data is on n1").then_some(())
    });
    skep(
        &cluster,
        "service update -d --label-add skep.sticky=false shop_web",
    );
    cluster.wait_for_tasks(0, "shop_web", 1, &[1]);
    prints(&cluster, "shop_web", "cat /site/page", "p1");
    assert_eq!(skep(&cluster, "ps -aq -f name=shop_app").trim(), "");
}

/// Runs the first command that a message has after the `words`.
fn follow_advice(node: &Node, dir: &Path, message: &str, words: &str) {
    let client = node.client_command(Client::Skep);
    let (_, rest) = message.split_once(words).expect(message);
    let advice = rest.split('`').nth(1).expect(message);
    let program = client.get_program().display();
    let script = format!("skep() {{ '{program}' \"$@\"; }}; {advice}");
    let variables = client
        .get_envs()
        .filter_map(|(name, value)| Some((name, value?)));
    run(Command::new("sh")
        .args(["-c", &script])
        .envs(variables)
        .current_dir(dir))
    .ok();
}

#[test]
fn edits_arrive_with_a_restart_and_the_files_of_a_run_come_back() {
    let (cluster, dir) = remote_project();
    let node = &cluster[0];
    let skep = |command: &str| skep_in(node, &dir, command);
    let set_mounts = |more: &str| {
        let quick =
            "deploy: {update_config: {monitor: 1s}, placement: {constraints: [node.role==worker]}}";
        let mounts = format!("'./site:/site:ro', ./conf:/conf, ./out:/out, ./late:/late{more}");
        let stack = format!("services: {{web: {{{SLEEPER}, {quick}, volumes: [{mounts}]}}}}");
        write(node, &[("compose.yaml", &stack)]);
    };
    set_mounts("");
    skep("compose up -d --wait").ok();
    let web = container(&cluster, "shop_web");
    prints(
        &cluster,
        "shop_web",
        "echo own >/own; echo old >/out/old",
        "",
    );

    write(
        node,
        &[
            ("site/page", "p2"),
            ("conf/a", "a2"),
            ("out/seed", "s"),
            ("late", "l"),
        ],
    );
    skep("compose restart").ok();
    let all = "cat /own /site/page /conf/a";
    prints(
        &cluster,
        "shop_web",
        &format!("{all} /out/seed /late"),
        "own p2 a2 s l",
    );
    skep("compose up -d --wait").ok();
    write(node, &[("site/page", "p3"), ("conf/a", "a3")]);
    skep("compose up -d --wait").ok();
    prints(&cluster, "shop_web", all, "own p3 a3");
    skep("stack rollback shop").ok();
    prints(&cluster, "shop_web", all, "own p2 a2");
    assert_eq!(container(&cluster, "shop_web"), web);

    let dump =
        "mkdir /out/new; echo rows >/out/new/dump; echo node >/conf/a; echo x >/more/x; exit 3";
    write_script(&dir.join("conf/dump"), dump);
    let dumped = skep("compose run --rm -T -v ./more:/more web /conf/dump");
    dumped.exits(3);
    let read = |path: &str| fs::read_to_string(dir.join(path)).unwrap_or_default();
    let paths = ["out/new/dump", "more/x", "out/old", "conf/a"];
    assert_eq!(paths.map(read), ["rows\n", "x\n", "", "a3\n"], "{dumped}");
    follow_advice(node, &dir, &dumped.err, "has that name already");
    assert_eq!(read("conf/a"), "node\n");
    write(node, &[("out/new/dump", "edited")]);
    let restarted = skep("compose restart");
    assert!(!restarted.exits(0).err.contains("held back"), "{restarted}");
    prints(&cluster, "shop_web", "cat /out/new/dump", "edited");

    let move_data = || {
        let refused = skep("compose up -d");
        follow_advice(node, &dir, refused.fails(), "whole project directory");
        skep("compose up -d --wait").ok();
    };
    set_mounts(", .:/app");
    move_data();
    prints(&cluster, "shop_web", "cat /app/out/old", "old");
    prints(&cluster, "shop_web", "echo later >/out/old", "");
    set_mounts("");
    skep("compose up -d").fails_with("older data");
    skep("compose down").ok();
    for top in ["conf", "late", "out"] {
        let volume = format!("shop_skep-project.{top}");
        until("the volume is removed", || {
            (cluster[1].skep(&["volume", "rm", &volume]).code == 0).then_some(())
        });
    }
    until("the leader misses the volumes", || {
        let planned = skep("compose --dry-run up -d");
        (planned.err.matches("--move").count() == 3).then_some(())
    });
    move_data();
    prints(&cluster, "shop_web", "cat /out/old", "later");
}

fn project_with_private_files(node: &Node) -> PathBuf {
    let stack = format!("services:
  app: {{{SLEEPER}, volumes: ['./:/app', {{type: bind, source: ./big, target: /big, x-skep-pack: false}}]}}
  other: {{{SLEEPER}, volumes: [../outside:/outside, ./link:/link]}}
secrets: {{key: {{file: key}}}}");
    let private = [
        ".env",
        ".git/config",
        "key",
        "../outside/file",
        "big/file",
        "out/bundle",
    ];
    write(node, &private.map(|it| (it, "PRIVATE=hunter2")));
    let dir = write(
        node,
        &[
            ("compose.yaml", &stack),
            ("page", "packed"),
            ("../passphrase", "open sesame"),
        ],
    );
    symlink("../outside", dir.join("link")).unwrap();
    UnixListener::bind(dir.join("socket")).unwrap();
    File::create(dir.join("big/video"))
        .unwrap()
        .set_len(1 << 30)
        .unwrap();
    dir
}

#[test]
fn a_bundle_names_what_it_leaves_out() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    node.load("busybox");
    let dir = project_with_private_files(node);
    let create = || {
        skep_in(
            node,
            &dir,
            "bundle create --stack shop -o out/bundle --with-secrets --passphrase-file ../passphrase",
        )
    };
    let created = create();
    created.ok();
    for name in [
        ".env",
        ".git",
        "key",
        "outside",
        "link",
        "socket",
        "big",
        "out/bundle",
    ] {
        let is_named =
            |line: &str| line.starts_with("Not packed") && line.contains(&format!("/{name}: "));
        assert!(created.err.lines().any(is_named), "{name}: {}", created.err);
    }
    for (text, is_there) in [
        ("hunter2", false),
        ("create_host_path", false),
        ("newer-than-0.2.0", false),
        ("services:", true),
    ] {
        assert_eq!(dir_contains(&dir.join("out"), text), is_there, "{text}");
    }
    skep_in(
        node,
        &dir,
        "bundle deploy out/bundle --passphrase-file ../passphrase",
    )
    .ok();
    prints(
        &cluster,
        "shop_app",
        "echo own >/big/own; cat /app/page /app/big/*",
        "packed own",
    );
    fs::rename(dir.join("big/video"), dir.join("video")).unwrap();
    assert!(create().fails().contains("128 MiB"));
}

#[test]
fn no_deploy_moves_a_stack_to_other_data() {
    let cluster = Cluster::start(1, 0);
    let node = &cluster[0];
    node.load("busybox");
    let mount = |mounts: &str| {
        write(
            node,
            &[(
                "compose.yaml",
                &format!(
                    "x-skep-compose: true\nservices: {{app: {{{SLEEPER}, volumes: [{mounts}]}}}}"
                ),
            )],
        )
    };
    let dir = mount("./var/data:/data");
    let skep = |command| skep_in(node, &dir, command);
    let remove = || {
        skep("service rm shop_app").ok();
        until("the task is gone", || {
            skep("ps -aq").out.trim().is_empty().then_some(())
        });
    };
    let file = dir.join("compose.yaml");
    let plain = fs::read_to_string(&file).unwrap();
    let label = "deploy: {labels: [skep.leave-data=/data]}, volumes:";
    fs::write(&file, plain.replace("volumes:", label)).unwrap();
    skep("bundle create -o leaving.skep").ok();
    fs::write(&file, plain).unwrap();
    skep("bundle create -o shop.skep").ok();
    skep("stack deploy").ok();
    prints(&cluster, "shop_app", "touch /data/in-place", "");
    assert!(dir.join("var/data/in-place").exists());
    assert!(
        skep("bundle deploy shop.skep")
            .fails()
            .contains("--project-files=false")
    );

    remove();
    skep("bundle deploy shop.skep").fails_with("skep.leave-data=/data");
    assert!(
        skep("bundle deploy leaving.skep")
            .exits(0)
            .err
            .contains("is new")
    );
    prints(&cluster, "shop_app", "touch /data/own; ls /data", "own");
    assert!(
        skep("stack deploy --project-files=false")
            .fails()
            .contains("--project-files=true")
    );
    until("the swarm knows the volume", || {
        skep("bundle deploy shop.skep")
            .err
            .find("is new")
            .is_none()
            .then_some(())
    });

    remove();
    mount("./:/all");
    assert!(
        skep("stack deploy")
            .fails()
            .contains("whole project directory")
    );
    mount("./var:/parent");
    skep("stack deploy").ok();
    prints(&cluster, "shop_app", "ls /parent/data", "in-place own");
}
