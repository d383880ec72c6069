//! Replicated volumes on real nodes. The service `shop_db` appends numbered rows to two volumes.

mod cards;
mod failover;
mod lifecycle;
mod moves;
mod points;
mod projects;

use skep_tests::{Client, Cluster, CmdOutput, Node, until, within};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const DATA: &str = "shop_data";
/// Covers a failure's detection, the lease and a start on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// `volume` is the definition of both volumes, and `deploy` that key's content.
fn deploy(node: &Node, volume: &str, deploy: &str) -> CmdOutput {
    let script = "trap exit TERM; touch /data/rows; n=$$(wc -l < /data/rows); cp /data/rows /log/rows; \
        while :; do n=$$((n+1)); echo $$n >> /data/rows; echo $$n >> /log/rows; echo $$n; usleep 200000; done";
    let service = format!(
        "{{image: busybox, command: [sh, -c, '{script}'], volumes: ['data:/data', 'log:/log'], deploy: {{{deploy}}}}}"
    );
    let file = format!("services: {{db: {service}}}\nvolumes: {{data: {volume}, log: {volume}}}");
    node.client_with_input(
        Client::Skep,
        &["stack", "deploy", "-d", "-c", "-", "shop"],
        file.as_bytes(),
    )
}

fn replicated(options: &str) -> String {
    format!("{{driver: replicated, driver_opts: {{max-pause: 10s, {options}}}}}")
}

fn skep(node: &Node, command: &str) -> CmdOutput {
    node.skep(&command.split(' ').collect::<Vec<_>>())
}

fn files(node: &Node, volume: &str) -> PathBuf {
    node.data_dir().join("volumes").join(volume).join("_data")
}

/// Returns the number of rows in a node's volume, after checking that none is missing.
fn rows(node: &Node, volume: &str) -> usize {
    let text = fs::read_to_string(files(node, volume).join("rows")).unwrap_or_default();
    assert!(
        text.lines()
            .zip(1..)
            .all(|(line, number)| line.parse() == Ok(number)),
        "{text}"
    );
    text.lines().count()
}

fn wait_for_writes(node: &Node) -> usize {
    let before = within(PATIENCE, "the volume has rows", || {
        Some(rows(node, DATA)).filter(|it| *it > 0)
    });
    within(PATIENCE, "the task writes", || {
        Some(rows(node, DATA)).filter(|it| *it > before + 2)
    })
}

/// Waits until `count` copies are ready, and returns their nodes, the primary's first.
fn copies(cluster: &Cluster, via: usize, count: usize) -> Vec<usize> {
    within(PATIENCE, "the copies are ready", || {
        let listed = skep(
            &cluster[via],
            "volume ps shop_data --format {{.State}}:{{.Node}}",
        )
        .out;
        let ready: Vec<_> = listed
            .lines()
            .filter_map(|it| cluster.number_of(it.strip_prefix("Ready:")?))
            .collect();
        (listed.starts_with("Ready") && ready.len() == count).then_some(ready)
    })
}

fn wait_for_text(node: &Node, command: &str, text: &str) {
    within(PATIENCE, &format!("`{command}` says {text:?}"), || {
        let shown = skep(node, command);
        (shown.out + &shown.err).contains(text).then_some(())
    });
}

fn move_to(cluster: &Cluster, via: usize, to: usize) -> CmdOutput {
    skep(
        &cluster[via],
        &format!("volume move {DATA} {}", cluster[to].hostname()),
    )
}

fn promote(cluster: &Cluster, via: usize, to: usize) -> CmdOutput {
    skep(
        &cluster[via],
        &format!("volume promote -f {DATA} {}", cluster[to].hostname()),
    )
}

/// Starts a swarm whose second node has the primary.
fn start(managers: usize, workers: usize, options: &str) -> Cluster {
    let cluster = Cluster::start(managers, workers);
    start_service(&cluster, options);
    cluster
}

fn start_service(cluster: &Cluster, options: &str) {
    cluster.load("busybox");
    skep(&cluster[1], "volume create -d replicated shop_data").ok();
    deploy(
        &cluster[0],
        &replicated(options),
        "labels: {skep.reschedule-after: 1s}",
    )
    .ok();
    wait_for_writes(&cluster[1]);
    skep(&cluster[0], "volume sync shop_data").ok();
}
