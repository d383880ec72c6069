//! Tests that a swarm keeps the images of its services: through the loss of nodes, prunes, full
//! disks, moved tags and damaged files, and in a backup.

use crate::membership::backup::restore;
use skep_tests::{Client, Cluster, CmdOutput, Node, run, until, within};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

/// Covers a few of the leader's rounds on a loaded machine.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);

#[track_caller]
fn skep(node: &Node, arguments: &str) -> CmdOutput {
    node.skep(&arguments.split_whitespace().collect::<Vec<_>>())
}

/// Imports busybox as `name`, with the file `/version` and `megabytes` of data that no other
/// version has.
fn build(node: &Node, name: &str, version: u32, megabytes: u32) {
    let dir = node.dir().display().to_string();
    if !node.dir().join("base.tar").exists() {
        node.load("busybox");
        skep(node, "create --name base busybox true").ok();
        skep(node, &format!("export -o {dir}/base.tar base")).ok();
        skep(node, "rm base").ok();
        skep(node, "rmi busybox").ok();
    }
    let script = format!(
        "echo {version} > version; head -c {megabytes}M /dev/urandom > noise
         cp base.tar image.tar; tar -rf image.tar version noise"
    );
    run(Command::new("sh").args(["-ec", &script]).current_dir(&dir)).ok();
    skep(node, &format!("import {dir}/image.tar {name}")).ok();
}

fn create(node: &Node, service: &str, flags_and_image: &str) {
    let common = "--stop-signal KILL --restart-delay 1s --update-monitor 1ms";
    skep(
        node,
        &format!("service create -d --name {service} {common} {flags_and_image} sleep 1d"),
    )
    .ok();
}

fn only_on(node: &Node) -> String {
    format!("--constraint node.hostname=={}", node.hostname())
}

fn wait_for_version(node: &Node, service: &str, version: u32) {
    within(
        COPY_TIMEOUT,
        &format!("{service} runs version {version}"),
        || {
            let id = skep(node, &format!("ps -q --filter name=^{service}")).out;
            let output = skep(node, &format!("exec {id} cat /version"));
            (output.out.trim() == version.to_string()).then_some(())
        },
    );
}

/// Waits until the leader counts `copies` of each of `images` images.
fn wait_for_copies(node: &Node, images: usize, copies: usize) {
    within(
        COPY_TIMEOUT,
        &format!("{copies} copies of {images} images"),
        || {
            let rows = node.api("GET", "/skep/v1/images/copies", None).json;
            let counts = rows
                .as_array()?
                .iter()
                .map(|row| row["Nodes"].as_array().map(Vec::len));
            counts.eq(vec![Some(copies); images]).then_some(())
        },
    );
}

fn has_image(node: &Node, image: &str) -> bool {
    skep(node, &format!("image inspect {image}")).code == 0
}

#[test]
fn services_return_when_the_founder_that_alone_was_given_their_images_dies() {
    let mut cluster = Cluster::unjoined(4);
    cluster.init();
    let images = ["web:1", "web:2", "idle:3"];
    for (image, version) in images.iter().zip(1..) {
        build(&cluster[0], image, version, 0);
    }
    create(&cluster[0], "idle", "--replicas 0 idle:3");
    create(&cluster[0], "web", "web:1");
    wait_for_version(&cluster[0], "web", 1);
    skep(&cluster[0], "service update -d --image web:2 web").ok();
    wait_for_version(&cluster[0], "web", 2);
    assert!(
        skep(&cluster[0], "doctor")
            .out
            .contains("has the only copy")
    );
    for (number, role) in [(1, "manager"), (2, "manager"), (3, "worker")] {
        cluster.join(number, role).ok();
    }
    for number in [1, 2] {
        cluster.wait_for_node(0, number, "a voter", |node| node.is_reachable());
    }
    wait_for_copies(&cluster[0], 3, 3);
    assert!(
        skep(&cluster[1], "doctor")
            .out
            .contains("is on several boards")
    );

    cluster[0].power_off();
    cluster.wait_for_tasks(1, "web", 1, &[0]);
    within(COPY_TIMEOUT, "the copies are made up for", || {
        let has_all = |number| images.iter().all(|it| has_image(&cluster[number], it));
        (1..4).all(has_all).then_some(())
    });
    skep(&cluster[1], "service rollback web").ok();
    skep(&cluster[1], "service scale -d idle=1").ok();
    for (service, version) in [("web", 1), ("idle", 3)] {
        let number = cluster.wait_for_tasks(1, service, 1, &[0])[0];
        wait_for_version(&cluster[number], service, version);
    }
}

#[test]
fn only_force_removes_the_last_copy_of_a_needed_image() {
    let cluster = Cluster::unjoined(2);
    cluster.init();
    let manager = &cluster[0];
    let worker = &cluster[1];
    let needed = [
        "job:1", "idle:2", "idle:3", "loose:4", "shop:5", "shop:6", "shop:7",
    ];
    for (image, version) in needed.iter().chain(&["unused:8"]).zip(1..) {
        build(manager, image, version, 0);
    }
    skep(
        manager,
        "service create -d --name job --mode replicated-job -l skep.schedule=@yearly job:1 true",
    )
    .ok();
    create(manager, "idle", "--replicas 0 idle:2");
    skep(manager, "service update -d --image idle:3 idle").ok();
    create(manager, "loose", "--replicas 0 --no-resolve-image loose:4");
    // Only the stack's history names the first of these.
    for image in &needed[4..] {
        let stack = format!("services: {{web: {{image: '{image}', deploy: {{replicas: 0}}}}}}");
        let deploy = ["stack", "deploy", "-c", "-", "shop"];
        manager
            .client_with_input(Client::Skep, &deploy, stack.as_bytes())
            .ok();
    }
    let pruned = skep(manager, "system prune -af");
    assert!(pruned.err.contains("Kept image job:1"), "{pruned}");
    assert!(!has_image(manager, "unused:8"));
    for image in needed {
        manager
            .docker(&["rmi", image])
            .fails_with("(must be forced) - service");
    }
    skep(manager, "tag job:1 alias").ok();
    skep(manager, "rmi alias").ok();

    cluster.join(1, "worker").ok();
    wait_for_copies(manager, needed.len(), 2);
    for node in [manager, worker] {
        node.docker(&["image", "prune", "-af"]).ok();
        assert!(needed.iter().all(|image| has_image(node, image)));
    }
    skep(manager, "rmi job:1").ok();
    skep(worker, "rmi job:1").fails_with("service job needs it");
    let warning = format!("{} has the only copy of job:1", worker.hostname());
    let doctor_says = |text: &str| {
        until(text, || {
            skep(manager, "doctor").out.contains(text).then_some(())
        })
    };
    doctor_says(&warning);
    skep(worker, "rmi -f job:1").ok();
    doctor_says("has confirmed a copy of job:1");
}

#[test]
fn neither_task_history_nor_spare_copies_fill_a_disk() {
    let cluster = Cluster::start(1, 0);
    let manager = &cluster[0];
    let mut worker = Node::prepare(manager.lan(), "small");
    worker.use_disk(48);
    worker.start_agent();
    let token = cluster.token("worker");
    let address = cluster.join_address(0);
    skep(&worker, &format!("swarm join --token {token} {address}")).ok();
    build(manager, "spare:1", 0, 6);
    create(manager, "idle", "--replicas 0 spare:1");
    wait_for_copies(manager, 1, 2);
    for version in 1..=5 {
        build(manager, &format!("web:{version}"), version, 7);
        if version == 1 {
            create(manager, "web", &format!("{} web:1", only_on(&worker)));
        } else {
            skep(
                manager,
                &format!("service update -d --image web:{version} web"),
            )
            .ok();
        }
        wait_for_version(&worker, "web", version);
    }
    let kept = ["web:1", "spare:1", "web:4"].map(|image| has_image(&worker, image));
    assert_eq!(kept, [false, false, true]);
    // The history stays readable without its images.
    worker.stop_agent();
    worker.start_agent();
    let all = skep(&worker, "ps -aq --size");
    assert!(all.lines().len() > 2, "{all}");
    for id in all.lines() {
        skep(&worker, &format!("logs {id}")).ok();
    }
}

#[test]
fn a_tag_means_its_latest_load_at_every_node() {
    let mut cluster = Cluster::start(1, 2);
    build(&cluster[0], "site", 1, 0);
    create(
        &cluster[0],
        "pinned",
        &format!("{} site", only_on(&cluster[0])),
    );
    // The node that loads the tag, and the one whose client names it.
    for (version, (loader, client)) in (2..).zip([(1, 0), (2, 1), (0, 2)]) {
        build(&cluster[loader], "site", version, 0);
        skep(&cluster[client], "service update -d --image site pinned").ok();
        wait_for_version(&cluster[0], "pinned", version);
    }
    build(&cluster[2], "site", 5, 0);
    create(
        &cluster[0],
        "loose",
        &format!("{} --no-resolve-image site", only_on(&cluster[1])),
    );
    wait_for_version(&cluster[1], "loose", 5);
    skep(&cluster[0], "service rm loose").ok();

    build(&cluster[2], "site", 6, 0);
    cluster[2].power_off();
    skep(&cluster[0], "service update -d --image site pinned")
        .fails_with("no board that is up has what was last loaded under that name");
}

#[test]
fn a_transfer_leaves_a_tag_with_the_image_that_was_loaded_meanwhile() {
    let mut cluster = Cluster::start(1, 1);
    cluster[1].stop_agent();
    cluster[1].set_flags(&["--image-rate", "1m"]);
    cluster[1].start_agent();
    let manager = &cluster[0];
    let worker = &cluster[1];
    build(worker, "later", 2, 0);
    for (name, flags) in [
        ("spare", "--replicas 0"),
        ("pinned", ""),
        ("loose", "--no-resolve-image"),
    ] {
        build(manager, name, 1, 3);
        create(
            manager,
            name,
            &format!("{} {flags} {name}", only_on(worker)),
        );
        let wait_for_line = |text: String| {
            within(COPY_TIMEOUT, &text, || {
                worker.log().contains(&text).then_some(())
            });
        };
        wait_for_line(format!("fetch: fetching {name}:"));
        skep(worker, &format!("tag later {name}")).ok();
        wait_for_line(format!("fetch: image {name}:"));
        let version = skep(worker, &format!("run --rm {name} cat /version"));
        assert_eq!(version.ok(), "2", "{name}");
    }
}

/// Returns the paths in the node's data directory that match a shell pattern.
fn stored(node: &Node, pattern: &str) -> Vec<PathBuf> {
    let script = format!("ls -d {}/{pattern}", node.data_dir().display());
    run(Command::new("sh").args(["-c", &script]))
        .ok()
        .lines()
        .map(PathBuf::from)
        .collect()
}

#[test]
fn damaged_image_files_are_named_and_repaired_from_other_nodes() {
    let mut cluster = Cluster::start(1, 1);
    let manager = &cluster[0];
    let worker = &cluster[1];
    build(manager, "web:1", 1, 0);
    create(manager, "web", &format!("{} web:1", only_on(worker)));
    wait_for_version(worker, "web", 1);
    let container = skep(worker, "ps -q").out;
    // A fetch keeps an index of its own there until it ends, which belongs to no image. Each repair
    // is a fetch too, so the files are listed before the first.
    let documents = until("only the manifest and the config are left", || {
        let entries = fs::read_dir(worker.data_dir().join("blobs/sha256")).unwrap();
        let blobs: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
        (blobs.len() == 2).then_some(blobs)
    });
    let files = [
        stored(worker, "layers/*/version"),
        stored(worker, "blobs/husks/*"),
        documents,
        stored(worker, "images/table.json"),
    ];
    for file in files.concat() {
        let intact = fs::read(&file).unwrap();
        let flipped = [&[intact[0] ^ 1], &intact[1..]].concat();
        for content in [flipped, Vec::new()] {
            fs::write(&file, content).unwrap();
            until(&format!("{file:?} is repaired"), || {
                let report = skep(worker, "doctor").out;
                let is_back = fs::read(&file).ok()?.first() == intact.first();
                (is_back && !report.contains("no other node has repaired")).then_some(())
            });
        }
        let named = file.to_str().unwrap().trim_end_matches("/version");
        assert!(
            worker.log().contains(named) && skep(worker, "doctor").out.contains(named),
            "{named}"
        );
    }
    wait_for_version(worker, "web", 1);
    assert_eq!(skep(worker, "ps -q").out, container);

    // Nobody asks: the program is empty after a power cut.
    cluster[1].power_off();
    let program = &stored(&cluster[1], "layers/*/bin/busybox")[0];
    assert!(!program.is_symlink());
    fs::write(program, "").unwrap();
    cluster[1].power_on();
    wait_for_version(&cluster[1], "web", 1);

    // No other node has this image, so only a load repairs it.
    let manager = &cluster[0];
    let before = stored(manager, "layers/*/version");
    build(manager, "alone:2", 2, 0);
    let archive = manager.dir().join("alone.tar").display().to_string();
    skep(manager, &format!("save -o {archive} alone:2")).ok();
    let mut files = stored(manager, "layers/*/version").into_iter();
    fs::write(files.find(|it| !before.contains(it)).unwrap(), "9\n").unwrap();
    let is_reported = || {
        skep(manager, "doctor")
            .out
            .contains("belongs to image alone:2")
    };
    assert!(is_reported());
    skep(manager, &format!("load -i {archive}")).ok();
    assert_eq!(skep(manager, "run --rm alone:2 cat /version").ok(), "2");
    assert!(!is_reported());
}

#[test]
fn a_backup_with_images_revives_a_site_alone() {
    let mut cluster = Cluster::unjoined(3);
    cluster.init();
    cluster.join(1, "worker").ok();
    build(&cluster[0], "web:1", 1, 0);
    build(&cluster[1], "web:2", 2, 0);
    create(&cluster[0], "web", "--mode global web:1");
    (0..2).for_each(|number| wait_for_version(&cluster[number], "web", 1));
    skep(&cluster[0], "service update -d --image web:2 web").ok();
    (0..2).for_each(|number| wait_for_version(&cluster[number], "web", 2));
    let file = cluster[2].dir().join("site.backup");
    let args = [
        "swarm",
        "backup",
        "--with-images",
        "-o",
        file.to_str().unwrap(),
    ];
    let back_up = || cluster[0].client_with_input(Client::Skep, &args, b"correct horse\n");
    create(
        &cluster[0],
        "typo",
        "--replicas 0 --no-resolve-image nowhere:1",
    );
    back_up().fails_with("lacks the images of these services: typo");
    skep(&cluster[0], "service rm typo").ok();
    back_up().ok();
    (0..2).for_each(|number| cluster[number].power_off());

    let blank = &cluster[2];
    let cut = file.with_extension("cut");
    let bytes = fs::read(&file).unwrap();
    fs::write(&cut, &bytes[..bytes.len() - 1]).unwrap();
    restore(blank, &cut, "").fails_with("is truncated or damaged");
    assert_eq!(blank.info("{{.Swarm.LocalNodeState}}"), "inactive");
    restore(blank, &file, "").ok();
    wait_for_version(blank, "web", 2);
    assert_eq!(skep(blank, "run --rm web:1 cat /version").ok(), "1");
}
