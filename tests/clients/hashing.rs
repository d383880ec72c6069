//! Counts the bytes that pass through SHA-256, which a CPU without SHA instructions pays for.

use skep_tests::{Cluster, Node, noise_tar, run, until};
use std::fs;
use std::process::Command;

const LAYER_BYTES: u64 = 4 << 20;

fn hashed_bytes(node: &Node) -> u64 {
    let page = node.run(&["curl", "-sS", "http://127.0.0.1:9323/metrics"]);
    let mut lines = page.ok().lines();
    let count = lines.find_map(|line| line.strip_prefix("skep_sha256_bytes_total "));
    count.expect("the metric exists").parse().unwrap()
}

/// Checks that `step` makes each of `nodes` hash the layer as often as given, and a tenth at most
/// beside that.
#[track_caller]
fn assert_passes(what: &str, nodes: &[(&Node, f64)], step: impl FnOnce()) {
    let before: Vec<_> = nodes.iter().map(|(node, _)| hashed_bytes(node)).collect();
    step();
    for ((node, expected), before) in nodes.iter().zip(before) {
        let passes = (hashed_bytes(node) - before) as f64 / LAYER_BYTES as f64;
        let allowed = *expected..=expected + 0.1;
        assert!(
            allowed.contains(&passes),
            "{what}: {passes} passes on {}",
            node.hostname()
        );
    }
}

#[test]
fn a_byte_of_a_layer_passes_sha_256_once() {
    let mut cluster = Cluster::unjoined(2);
    for number in 0..2 {
        cluster[number].stop_agent();
        cluster[number].set_flags(&["--metrics-addr", "127.0.0.1:9323"]);
        cluster[number].start_agent();
    }
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    let [first, second] = [&cluster[0], &cluster[1]];
    let path = |name: &str| first.dir().join(name).display().to_string();
    noise_tar(&first.dir().join("plain.tar"), 4, LAYER_BYTES / 4);
    let pack = "gzip -c plain.tar >gzip.tar";
    run(Command::new("sh")
        .args(["-c", pack])
        .current_dir(first.dir()))
    .ok();
    fs::write(
        path("stack.yml"),
        "services: {x: {image: 'x:1', deploy: {replicas: 0}}}",
    )
    .unwrap();
    let config = "{version: 0.1, storage: {inmemory: {}}, http: {addr: '127.0.0.1:5000'}}";
    fs::write(path("registry.yml"), config).unwrap();
    let _registry = first.spawn(&["docker-registry", "serve", &path("registry.yml")]);
    let skep = |line: &str| {
        first.skep(&line.split(' ').collect::<Vec<_>>()).ok();
    };
    let remove_all = || {
        for node in [first, second] {
            let images = node.skep(&["images", "-aq"]);
            for image in images.lines() {
                node.skep(&["rmi", "-f", image]);
            }
            assert_eq!(node.skep(&["images", "-aq"]).ok(), "");
        }
    };

    // Noise does not shrink, so the two digests of a compressed layer are two passes.
    for (layer, digests) in [("plain.tar", 1.0), ("gzip.tar", 2.0)] {
        let remote = format!("127.0.0.1:5000/{layer}:1");
        let saved = path("saved.tar");
        let bundle = path("x.skep");
        skep(&format!("import {} x:1", path(layer)));
        skep(&format!("tag x:1 {remote}"));
        until("the registry takes the image", || {
            (first.skep(&["push", &remote]).code == 0).then_some(())
        });
        // A plain layer is checked by its chunks.
        let reads = digests - 1.0;
        assert_passes("save", &[(first, reads)], || {
            skep(&format!("save -o {saved} x:1"))
        });
        skep(&format!(
            "bundle create {} -o {bundle} --from docker-archive:{saved}",
            path("stack.yml")
        ));
        remove_all();

        assert_passes("load", &[(first, digests)], || {
            skep(&format!("load -i {saved}"))
        });
        assert_passes("load again", &[(first, 1.0)], || {
            skep(&format!("load -i {saved}"))
        });
        assert_passes("transfer", &[(first, reads), (second, digests)], || {
            skep("image prefetch x:1")
        });
        remove_all();
        assert_passes("pull", &[(first, digests)], || {
            skep(&format!("pull {remote}"))
        });
        assert_passes("pull again", &[(first, reads)], || {
            skep(&format!("pull {remote}"))
        });
        remove_all();
        // Without a node to copy the image to, so that only the bundle counts.
        cluster[1].skep(&["swarm", "leave"]);
        assert_passes("bundle", &[(first, digests)], || {
            skep(&format!("bundle deploy {bundle} x"))
        });
        skep("stack rm x");
        remove_all();
        cluster.join(1, "worker").ok();
        until("the worker is back", || {
            let nodes = cluster.node_ls()?;
            (nodes.iter().filter(|node| node.status == "Ready").count() == 2).then_some(())
        });
    }
}
