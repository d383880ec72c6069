//! Checks that a worker can fetch only the images that its tasks need, whether by name or by
//! digest. The node that has the image enforces this, not the worker.

use crate::fetching::{bundle_on_a_base, let_prefetch, pinned};
use skep_tests::{Board, Cluster, run, sample, until};
use std::fs;
use std::process::Command;

const REFUSED: &str = "other nodes give a worker only what its tasks run";

/// Starts a swarm of one manager and `workers` workers, all with the agent flags `flags`.
fn swarm(workers: usize, flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::apart(1 + workers);
    for number in 0..=workers {
        cluster[number].stop_agent();
        cluster[number].flags(flags);
        cluster[number].start_agent();
    }
    cluster.init();
    for number in 1..=workers {
        cluster.join(number, "worker").ok();
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    cluster
}

fn has(board: &Board, image: &str) -> bool {
    board.docker(&["image", "inspect", image]).code == 0
}

/// Creates a service with one task on node `number` and waits for it to run.
fn run_on(cluster: &Cluster, number: usize, image: &str, flags: &[&str]) {
    let name = format!("on{number}");
    let place = format!("--constraint=node.hostname=={}", cluster[number].hostname());
    let words = ["service", "create", "-d", "--name", &name, &place];
    let rest = [image, "sleep", "1d"];
    cluster[0].docker(&[&words[..], flags, &rest].concat()).ok();
    cluster.settled(0, &name, 1, &[]);
}

#[test]
fn workers_serve_each_other_only_images_that_a_manager_authorizes() {
    let mut cluster = swarm(3, &[]);
    let [busybox, web] = [("busybox", "busybox"), ("web1", "web:1")].map(|(sample, name)| {
        cluster[1].load(sample);
        pinned(&cluster[1], name)
    });
    // Neither another worker's task nor a task with a different image authorizes a pull.
    run_on(&cluster, 2, "busybox", &[]);
    for (number, image) in [(3, "busybox"), (3, &busybox), (2, "web:1"), (2, &web)] {
        cluster[number].docker(&["pull", image]).refuses(REFUSED);
        assert!(!has(&cluster[number], image));
    }
    // A task authorizes the pull even if its service is not pinned to a digest.
    run_on(&cluster, 3, "busybox", &["--no-resolve-image"]);
    let_prefetch(&cluster[0], &cluster[2]);
    cluster[2].docker(&["pull", "web:1"]).ok();
    cluster[3].docker(&["pull", &web]).refuses(REFUSED);

    // Without a manager the need cannot be checked. The pull is allowed so that tasks can recover.
    cluster[0].power_off();
    until("it comes", || {
        (cluster[3].docker(&["pull", &web]).code == 0).then_some(())
    });
}

#[test]
fn platform_variant_is_fetched_from_a_node_that_has_it_under_another_digest() {
    let cluster = swarm(2, &[]);
    let desk = cluster[0].folder();
    let path = |name: &str| desk.join(name).display().to_string();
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
        .current_dir(&desk))
    .ok();
    let [own, other] = ["own", "other"].map(|name| format!("--from=oci-layout:{}", path(name)));
    let words = [
        "bundle",
        "create",
        &path("stack.yml"),
        "-o",
        &path("both.skep"),
        &own,
        &other,
    ];
    cluster[0].skep(&words).ok();
    // The manager gets the index without this platform's variant. A worker gets only that variant.
    let script = r#"
        mkdir both && tar -C both -xf both.skep
        rm "both/blobs/sha256/$(jq -r '.manifests[0].digest[7:]' own/index.json)""#;
    run(Command::new("sh").args(["-ec", script]).current_dir(&desk)).ok();
    cluster[0].skep(&["load", "-i", &path("both")]).ok();
    cluster[1].skep(&["load", "-i", &path("own")]).ok();
    let index = pinned(&cluster[0], "busybox");
    assert_ne!(index, pinned(&cluster[1], "busybox"));
    run_on(&cluster, 2, &index, &["--no-resolve-image"]);
}

#[test]
fn restricted_worker_cannot_fetch_images_that_it_does_not_need() {
    let mut cluster = swarm(2, &["--no-worker-requests"]);
    cluster[0].load("busybox");
    let busybox = pinned(&cluster[0], "busybox");
    run_on(&cluster, 1, "busybox", &[]);

    // A restricted worker is not trusted to resolve an image name.
    cluster[1].load("web1");
    let told = cluster[0].skep(&["image", "prefetch", "web:1"]);
    told.refuses("workers are not asked while their access is restricted");

    // A delta bundle requests layers without naming their image.
    let bundle = bundle_on_a_base(&cluster[0]);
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
    let told = cluster[2].run(&[&curl[..], &["http://skep/skep/v1/bundles"]].concat());
    assert!(told.out.contains(REFUSED), "{told}");
    assert!(!has(&cluster[2], "busybox"), "{told}");

    cluster[0].power_off();
    let told = cluster[2].docker(&["pull", &busybox]);
    told.refuses("No such image");
    cluster[0].power_on();
    cluster.sees(0, 2, "ready", |node| node.status == "Ready");
    cluster[0].skep(&["image", "prefetch", "busybox"]).ok();
    assert!(has(&cluster[2], "busybox"));
}
