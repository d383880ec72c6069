//! A worker gets the images that it needs to run, and no others: neither by name nor by
//! digest. It always asks; who holds the image refuses.

use crate::fetching::{bundle_on_a_base, let_prefetch, pinned};
use skep_tests::{Board, Cluster, run, sample, until};
use std::fs;
use std::process::Command;

const REFUSED: &str = "other nodes give a worker only what its tasks run";

/// A manager and workers, all with these flags.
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

/// A service with one task, on that board.
fn run_on(cluster: &Cluster, number: usize, image: &str, flags: &[&str]) {
    let name = format!("on{number}");
    let place = format!("--constraint=node.hostname=={}", cluster[number].hostname());
    let words = ["service", "create", "-d", "--name", &name, &place];
    let rest = [image, "sleep", "1d"];
    cluster[0].docker(&[&words[..], flags, &rest].concat()).ok();
    cluster.settled(0, &name, 1, &[]);
}

#[test]
fn workers_give_each_other_what_a_manager_says_they_need() {
    let mut cluster = swarm(3, &[]);
    let [busybox, web] = [("busybox", "busybox"), ("web1", "web:1")].map(|(sample, name)| {
        cluster[1].load(sample);
        pinned(&cluster[1], name)
    });
    // Another worker's task is no reason, nor is one's own of another image.
    run_on(&cluster, 2, "busybox", &[]);
    for (number, image) in [(3, "busybox"), (3, &busybox), (2, "web:1"), (2, &web)] {
        cluster[number].docker(&["pull", image]).refuses(REFUSED);
        assert!(!has(&cluster[number], image));
    }
    // A service that is not pinned to a digest is one.
    run_on(&cluster, 3, "busybox", &["--no-resolve-image"]);
    let_prefetch(&cluster[0], &cluster[2]);
    cluster[2].docker(&["pull", "web:1"]).ok();
    cluster[3].docker(&["pull", &web]).refuses(REFUSED);

    // Without a manager nobody knows, and healing goes first.
    cluster[0].power_off();
    until("it comes", || {
        (cluster[3].docker(&["pull", &web]).code == 0).then_some(())
    });
}

#[test]
fn a_variant_comes_from_who_has_it_under_another_digest() {
    let cluster = swarm(2, &[]);
    let desk = cluster[0].folder();
    let path = |name: &str| desk.join(name).display().to_string();
    fs::write(path("stack.yml"), "services: {idle: {image: busybox}}").expect("it can be written");
    // The same for another platform, and an index of both.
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
    // The manager has the index without this platform's variant, a worker only that.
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
fn a_worker_that_may_not_command_gets_nothing_else_in_any_way() {
    let mut cluster = swarm(2, &["--no-worker-requests"]);
    cluster[0].load("busybox");
    let busybox = pinned(&cluster[0], "busybox");
    run_on(&cluster, 1, "busybox", &[]);

    // It does not say what a name means.
    cluster[1].load("web1");
    let told = cluster[0].skep(&["image", "prefetch", "web:1"]);
    told.refuses("workers are not asked while their access is restricted");

    // Layers are asked for without their image, as for a bundle.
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
