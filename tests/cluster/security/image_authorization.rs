//! Checks that a worker can fetch only the images that its tasks need, whether by name or by
//! digest. The node that has the image enforces this, not the worker.

use crate::services::image_sharing::{allow_prefetch, create_delta_bundle, pinned_reference};
use skep_tests::{Cluster, Node, run, sample, until};
use std::fs;
use std::process::Command;

const NOT_AUTHORIZED: &str = "other nodes give a worker only what its tasks run";

/// Starts a swarm of one manager and `workers` workers, all with the agent flags `set_flags`.
fn start_swarm(workers: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::unjoined(1 + workers);
    for number in 0..=workers {
        cluster[number].stop_agent();
        cluster[number].set_flags(flags);
        cluster[number].start_agent();
    }
    cluster.init();
    for number in 1..=workers {
        cluster.join(number, "worker").ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    cluster
}

fn has_image(node: &Node, image: &str) -> bool {
    node.docker(&["image", "inspect", image]).code == 0
}

/// Creates a service with one task on node `number` and waits for it to run.
fn run_on(cluster: &Cluster, number: usize, image: &str, flags: &[&str]) {
    let name = format!("on{number}");
    let constraint = format!("--constraint=node.hostname=={}", cluster[number].hostname());
    let args = ["service", "create", "-d", "--name", &name, &constraint];
    let rest = [image, "sleep", "1d"];
    cluster[0].docker(&[&args[..], flags, &rest].concat()).ok();
    cluster.wait_for_tasks(0, &name, 1, &[]);
}

#[test]
fn workers_serve_each_other_only_images_that_a_manager_authorizes() {
    let mut cluster = start_swarm(3, &[]);
    let [busybox, web] = [("busybox", "busybox"), ("web1", "web:1")].map(|(sample, name)| {
        cluster[1].load(sample);
        pinned_reference(&cluster[1], name)
    });
    // Neither another worker's task nor a task with a different image authorizes a pull.
    run_on(&cluster, 2, "busybox", &[]);
    for (number, image) in [(3, "busybox"), (3, &busybox), (2, "web:1"), (2, &web)] {
        cluster[number]
            .docker(&["pull", image])
            .fails_with(NOT_AUTHORIZED);
        assert!(!has_image(&cluster[number], image));
    }
    // A task authorizes the pull even if its service is not pinned to a digest.
    run_on(&cluster, 3, "busybox", &["--no-resolve-image"]);
    allow_prefetch(&cluster[0], &cluster[2]);
    cluster[2].docker(&["pull", "web:1"]).ok();
    cluster[3]
        .docker(&["pull", &web])
        .fails_with(NOT_AUTHORIZED);

    // Without a manager the need cannot be checked. The pull is allowed so that tasks can recover.
    cluster[0].power_off();
    until("the pull succeeds", || {
        (cluster[3].docker(&["pull", &web]).code == 0).then_some(())
    });
}

#[test]
fn platform_variant_is_fetched_from_a_node_that_has_it_under_another_digest() {
    let cluster = start_swarm(2, &[]);
    let dir = cluster[0].dir();
    let path = |name: &str| dir.join(name).display().to_string();
    fs::write(path("stack.yml"), "services: {idle: {image: busybox}}").expect("it can be written");
    // Build the same image for another platform, then an index of both.
    let script = r#"
        skopeo copy -q "docker-archive:$0:busybox:latest" oci:own:busybox:latest
        cp -a own other
        umoci config --image other:busybox:latest --architecture s390x"#;
    let mut make = Command::new("sh");
    run(make
        .args(["-ec", script])
        .arg(sample("busybox"))
        .current_dir(&dir))
    .ok();
    let [own, other] = ["own", "other"].map(|name| format!("--from=oci-layout:{}", path(name)));
    let args = [
        "bundle",
        "create",
        &path("stack.yml"),
        "-o",
        &path("both.skep"),
        &own,
        &other,
    ];
    cluster[0].skep(&args).ok();
    // The manager gets the index without this platform's variant. A worker gets only that variant.
    let script = r#"
        mkdir both && tar -C both -xf both.skep
        rm "both/blobs/sha256/$(jq -r '.manifests[0].digest[7:]' own/index.json)""#;
    run(Command::new("sh").args(["-ec", script]).current_dir(&dir)).ok();
    cluster[0].skep(&["load", "-i", &path("both")]).ok();
    cluster[1].skep(&["load", "-i", &path("own")]).ok();
    let index = pinned_reference(&cluster[0], "busybox");
    assert_ne!(index, pinned_reference(&cluster[1], "busybox"));
    run_on(&cluster, 2, &index, &["--no-resolve-image"]);
}

#[test]
fn restricted_worker_cannot_fetch_images_that_it_does_not_need() {
    let mut cluster = start_swarm(2, &["--no-worker-requests"]);
    cluster[0].load("busybox");
    let busybox = pinned_reference(&cluster[0], "busybox");
    run_on(&cluster, 1, "busybox", &[]);

    // A restricted worker is not trusted to resolve an image name.
    cluster[1].load("web1");
    let output = cluster[0].skep(&["image", "prefetch", "web:1"]);
    output.fails_with("a load on a worker does not count");

    // A delta bundle requests layers without naming their image.
    let bundle = create_delta_bundle(&cluster[0]);
    let body = format!("@{bundle}");
    let socket = cluster[2].socket().display().to_string();
    let curl = [
        "curl",
        "-s",
        "--unix-socket",
        &socket,
        "--data-binary",
        &body,
    ];
    let output = cluster[2].run(&[&curl[..], &["http://skep/skep/v1/bundles"]].concat());
    assert!(output.out.contains(NOT_AUTHORIZED), "{output}");
    assert!(!has_image(&cluster[2], "busybox"), "{output}");

    cluster[0].power_off();
    let output = cluster[2].docker(&["pull", &busybox]);
    output.fails_with("No such image");
    cluster[0].power_on();
    cluster.wait_for_node(0, 2, "ready", |node| node.status == "Ready");
    cluster[0].skep(&["image", "prefetch", "busybox"]).ok();
    assert!(has_image(&cluster[2], "busybox"));
}
