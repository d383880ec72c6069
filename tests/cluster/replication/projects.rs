//! One edit, `x-skep-replicate`, protects a Compose project that already has data.

use super::*;
use std::path::Path;

const SLEEPER: &str = "image: busybox, command: [sleep, 1d], stop_signal: KILL, restart: always";

fn deploy_project(node: &Node, dir: &Path, top: &str) -> CmdOutput {
    let outside = dir.with_file_name("outside");
    fs::create_dir_all(&outside).unwrap();
    let file = format!(
        "{top}\nservices:
  db: {{{SLEEPER}, volumes: ['./data/db:/data', 'named:/named'], deploy: {{labels: {{skep.reschedule-after: 10s}}}}}}
  web: {{{SLEEPER}, volumes: ['/uploads', './conf:/conf:ro', './site.ini:/site.ini']}}
  proxy: {{{SLEEPER}}}
  other: {{{SLEEPER}, volumes: ['{}:/outside']}}
volumes: {{named: {{}}}}",
        outside.display()
    );
    fs::write(dir.join("compose.yaml"), file).unwrap();
    let args = ["stack", "deploy", "--compose", "--detach=false"];
    skep_tests::run(
        node.client_command(Client::Skep)
            .current_dir(dir)
            .args(args),
    )
}

/// Waits until a script succeeds in the service's container, and returns its node and its words.
fn exec(cluster: &Cluster, service: &str, script: &str) -> (usize, String) {
    let filter = format!("label=com.docker.swarm.service.name=shop_{service}");
    within(PATIENCE, &format!("{service} runs {script}"), || {
        cluster.running().find_map(|node| {
            let id = cluster[node].skep(&["ps", "-q", "-f", &filter]).out;
            let output = cluster[node].skep(&["exec", id.lines().next()?, "sh", "-ec", script]);
            (output.code == 0).then(|| {
                (
                    node,
                    output.out.split_whitespace().collect::<Vec<_>>().join(" "),
                )
            })
        })
    })
}

#[test]
fn one_edit_replicates_a_running_project_which_then_fails_over_as_one() {
    let mut cluster = Cluster::start(3, 0);
    cluster.load("busybox");
    let dir = cluster[0].dir().join("shop");
    fs::create_dir_all(dir.join("conf")).unwrap();
    fs::write(dir.join("conf/a"), "conf\n").unwrap();
    fs::write(dir.join("site.ini"), "first\n").unwrap();
    deploy_project(&cluster[0], &dir, "").ok();
    let (old, _) = exec(
        &cluster,
        "db",
        "echo sale >/data/rows; echo key >/named/key",
    );
    exec(&cluster, "web", "echo photo >/uploads/photo");

    deploy_project(&cluster[0], &dir, "x-skep-replicate: {copies: 9}")
        .fails_with("x-skep-replicate");
    let protected = deploy_project(&cluster[0], &dir, "x-skep-replicate: true");
    protected.ok();
    let said = format!("{protected}");
    assert!(
        said.contains("at /outside, which is not replicated"),
        "{said}"
    );
    assert_eq!(
        exec(&cluster, "db", "cat /data/rows /named/key"),
        (old, "sale key".into())
    );
    exec(&cluster, "db", "echo more >>/data/rows");
    within(PATIENCE, "four volumes have two copies", || {
        let listed = skep(&cluster[0], "volume ps --format {{.State}}");
        (listed.lines() == ["Ready"; 8] && listed.err.is_empty()).then_some(())
    });
    let tasks = || skep(&cluster[0], "stack ps -q shop").ok().to_owned();
    let before = tasks();
    deploy_project(&cluster[0], &dir, "x-skep-replicate: true").ok();
    assert_eq!(tasks(), before);
    // Neither way back returns the service to its stale directory.
    skep(&cluster[0], "service rollback --detach shop_db").ok();
    let mounts = "service inspect shop_db -f {{.Spec.TaskTemplate.ContainerSpec.Mounts}}";
    let mounts = skep(&cluster[0], mounts).ok().to_owned();
    assert!(!mounts.contains("bind"), "{mounts}");
    let unprotected = deploy_project(&cluster[0], &dir, "");
    unprotected.ok();
    assert_eq!(exec(&cluster, "db", "cat /data/rows").1, "sale more");
    deploy_project(&cluster[0], &dir, "x-skep-replicate: true").ok();
    within(PATIENCE, "the replica has the last writes", || {
        let synced = skep(&cluster[0], "volume sync shop_named");
        (synced.code == 0).then_some(())
    });

    cluster[old].power_off();
    let (new, data) = exec(&cluster, "db", "cat /data/rows /named/key");
    assert_eq!(data, "sale more key");
    let web = exec(&cluster, "web", "cat /uploads/photo /conf/a /site.ini");
    assert_eq!(web, (new, "photo conf first".into()));
    assert_eq!(exec(&cluster, "proxy", "true").0, new);

    cluster[old].power_on();
    exec(&cluster, "other", "true");
    fs::write(dir.join("site.ini"), "second\n").unwrap();
    deploy_project(&cluster[new], &dir, "x-skep-replicate: true").ok();
    assert_eq!(exec(&cluster, "web", "cat /site.ini").1, "second");
    assert_eq!(exec(&cluster, "db", "cat /data/rows").1, "sale more");
}

/// The next leader has never had a report of the task with the bind mount.
#[test]
fn a_project_that_was_replicated_later_fails_over_when_the_leader_had_it() {
    let mut cluster = Cluster::start(3, 0);
    cluster.load("busybox");
    let old = cluster.leader();
    let dir = cluster[old].dir().join("shop");
    fs::create_dir_all(dir.join("data")).unwrap();
    let deploy = |top: &str| {
        let service = format!(
            "{SLEEPER}, volumes: ['./data:/data'], deploy: {{labels: {{skep.reschedule-after: 10s}}}}"
        );
        let file = format!("{top}\nservices: {{db: {{{service}}}}}");
        fs::write(dir.join("compose.yaml"), file).unwrap();
        let mut client = cluster[old].client_command(Client::Skep);
        client.current_dir(&dir);
        skep_tests::run(client.args(["compose", "up", "-d", "--wait"])).ok();
    };
    // These boards share a file system, so each of them has ./data.
    let set_others = |availability: &str| {
        for other in (0..3).filter(|index| *index != old) {
            let update = format!("node update --availability {availability} n{other}");
            skep(&cluster[old], &update).ok();
        }
    };
    set_others("pause");
    deploy("");
    set_others("active");
    assert_eq!(exec(&cluster, "db", "echo sale >/data/rows").0, old);
    deploy("x-skep-replicate: true");
    within(PATIENCE, "the replica is current", || {
        let listed = skep(&cluster[old], "volume ps --format {{.State}}");
        (listed.out.lines().eq(["Ready"; 2])).then_some(())
    });
    assert_eq!(cluster.leader(), old);

    cluster[old].power_off();
    assert_eq!(exec(&cluster, "db", "cat /data/rows").1, "sale");
}
