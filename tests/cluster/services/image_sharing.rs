//! Tests image transfer between nodes. An image loaded on one node can run on all.

use skep_tests::{Cluster, Node, run, sample, until, within};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// Size of the incompressible, non-repeating data in the image, in bytes.
const NOISE_SIZE: usize = 30 << 20;
/// Timeout for transferring an image of that size on a loaded machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(90);

/// Creates the image `big:VERSION` on a node. Its single layer contains busybox, and only one line
/// differs between versions. A layer imported with `is_compressed` is stored compressed.
fn build_image(node: &Node, version: u32, is_compressed: bool) {
    let root = node.dir().join("root");
    if !root.exists() {
        node.load("busybox");
        let tar = node.dir().join("busybox.tar");
        let files = root.display().to_string();
        let tar = tar.display().to_string();
        node.docker(&["create", "--name", "made", "busybox", "true"])
            .ok();
        node.docker(&["export", "-o", &tar, "made"]).ok();
        node.docker(&["rm", "made"]).ok();
        fs::create_dir(&root).expect("create directory");
        run(Command::new("tar").args(["-C", &files, "-xf", &tar])).ok();
        let mut state = 1_u32;
        let noise = std::iter::repeat_with(|| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            state.to_be_bytes()[0]
        });
        let noise: Vec<u8> = noise.take(NOISE_SIZE).collect();
        fs::write(root.join("noise"), noise).expect("a file can be written");
    }
    fs::write(root.join("version"), format!("{version}\n")).expect("a file can be written");
    let tar = node.dir().join("big.tar");
    let files = root.display().to_string();
    let tar = tar.display().to_string();
    let mode = if is_compressed { "-czf" } else { "-cf" };
    let fixed = ["--sort=name", "--mtime=@0", mode, &tar, "."];
    run(Command::new("tar").args(["-C", &files]).args(fixed)).ok();
    let name = format!("big:{version}");
    node.docker(&["import", &tar, &name]).ok();
}

fn create_global_service(node: &Node) {
    let args = "service create -d --name all --mode global --stop-signal KILL \
        --restart-delay 0s big:1 sleep 1d";
    let args: Vec<&str> = args.split_whitespace().collect();
    node.docker(&args).ok();
}

/// Waits until the node runs a task of that image version.
fn wait_for_version(node: &Node, version: u32) {
    let what = format!("{} runs version {version}", node.hostname());
    within(TRANSFER_TIMEOUT, &what, || {
        let all = node.docker(&["ps", "-q", "--filter", "name=^all"]);
        let ids = all.lines();
        let [id] = ids[..] else { return None };
        let output = node.docker(&["exec", id, "cat", "/version"]);
        (output.out.trim() == version.to_string()).then_some(())
    });
}

/// Creates a delta bundle of `busybox` that contains no layers and returns its path.
pub(crate) fn create_delta_bundle(source: &Node) -> String {
    let path = |name: &str| source.dir().join(name).display().to_string();
    let stack = path("idle.yml");
    let old = path("old.skep");
    let next = path("next.skep");
    let text = "services: {idle: {image: busybox, deploy: {replicas: 0}}}";
    fs::write(&stack, text).expect("a file can be written");
    let create = ["bundle", "create", &stack, "-o"];
    source.skep(&[&create[..], &[&old]].concat()).ok();
    let more = [next.as_str(), "--base", &old];
    source.skep(&[&create[..], &more].concat()).ok();
    next
}

/// Deploys a delta bundle on a node that has nothing of its base bundle.
fn deploy_delta_bundle(source: &Node, node: &Node) {
    let next = create_delta_bundle(source);
    node.skep(&["bundle", "deploy", &next, "idle"]).ok();
    let log = node.log();
    assert!(log.contains("came from other nodes for a bundle"), "{log}");
    let output = node.docker(&["run", "--rm", "busybox", "echo", "here"]);
    assert_eq!(output.ok(), "here");
}

#[test]
fn image_spreads_to_all_nodes_and_its_source_sends_under_two_copies() {
    let cluster = Cluster::start(1, 4);
    build_image(&cluster[0], 1, false);
    let before = cluster[0].sent_bytes();
    create_global_service(&cluster[0]);
    (0..5).for_each(|number| wait_for_version(&cluster[number], 1));
    let sent = cluster[0].sent_bytes() - before;
    let copies = sent as f64 / NOISE_SIZE as f64;
    eprintln!("the source sent {copies:.2} copies to 4 nodes");
    assert!(copies < 2.0, "it sent {copies:.2} copies");
    let images = ["images", "--format", "{{.Repository}}:{{.Tag}}"];
    assert!(cluster[4].docker(&images).lines().contains(&"big:1"));

    deploy_delta_bundle(&cluster[0], &cluster[3]);

    // A compressed layer differs from the first change onward, although its content differs in only
    // one line. No other node has any image under the last name.
    let versions = [
        ("big:2", 2, false),
        ("big:3", 3, true),
        ("big:4", 4, true),
        ("other:5", 5, true),
    ];
    for (image, version, is_compressed) in versions {
        build_image(&cluster[0], version, is_compressed);
        let made = format!("big:{version}");
        cluster[0].docker(&["tag", &made, image]).ok();
        let before = cluster[0].sent_bytes();
        let update = ["service", "update", "-d", "--image", image, "all"];
        cluster[0].docker(&update).ok();
        (0..5).for_each(|number| wait_for_version(&cluster[number], version));
        let sent = cluster[0].sent_bytes() - before;
        eprintln!("one line changed: the source sent {sent} bytes of {NOISE_SIZE} to 4 nodes");
        assert!(
            sent < NOISE_SIZE as u64 / 5,
            "one line made it send {sent} bytes"
        );
    }
    // Unchanged files are stored once, and a container's writes do not affect the shared copy.
    let inside =
        |image: &str, script: &str| cluster[4].docker(&["run", "--rm", image, "sh", "-c", script]);
    let stat = "stat -Lc '%i %a' /bin/busybox";
    let before = inside("big:1", stat);
    inside("big:2", "chmod 700 /bin/busybox").ok();
    assert_eq!(inside("other:5", stat).ok(), before.ok());

    // An image from a bundle deployed on a worker also runs on all nodes.
    let worker = &cluster[4];
    let path = |name: &str| worker.dir().join(name).display().to_string();
    let stack = path("stack.yml");
    let bundle = path("shop.skep");
    let text = "services: {web: {image: 'web:1', deploy: {mode: global}}}";
    fs::write(&stack, text).expect("a file can be written");
    let from = format!("docker-archive:{}", sample("web1").display());
    let create = ["bundle", "create", &stack, "-o", &bundle, "--from", &from];
    worker.skep(&create).ok();
    worker.skep(&["bundle", "deploy", &bundle]).ok();
    cluster.wait_for_tasks(0, "shop_web", 5, &[]);

    // If no node has the image, the task is rejected with an error that names it.
    let args = ["service", "create", "-d", "--name", "none", "nowhere:1"];
    cluster[0].docker(&args).ok();
    until("the task is rejected", || {
        let output = cluster[0].docker(&["service", "ps", "--no-trunc", "none"]);
        output
            .out
            .contains("No such image: nowhere:1")
            .then_some(())
    });
}

#[test]
fn delta_bundle_of_compressed_layers_is_small_and_runs_on_all_nodes() {
    let cluster = Cluster::unjoined(4);
    cluster.init();
    cluster.join(1, "worker").ok();
    cluster.join(2, "worker").ok();
    let builder = &cluster[3];
    let path = |name: &str| builder.dir().join(name).display().to_string();
    // Each bundle is based on the previous one and deployed on a different node.
    for (version, node) in (1..).zip(0..3) {
        build_image(builder, version, true);
        let text = format!(
            "services: {{big: {{image: 'big:{version}', command: sleep 1d, stop_signal: KILL, \
             deploy: {{mode: global}}}}}}"
        );
        fs::write(path("stack.yml"), text).expect("a file can be written");
        let [base, bundle] = [version - 1, version].map(|v| path(&format!("all.{v}.skep")));
        let args = [
            "bundle",
            "create",
            &path("stack.yml"),
            "-o",
            &bundle,
            "--base",
            &base,
        ];
        builder.skep(&args[..if version == 1 { 5 } else { 7 }]).ok();
        let size = fs::metadata(&bundle).expect("it was made").len();
        assert!(version == 1 || size < 200_000, "{size} bytes for one line");
        cluster[node].skep(&["bundle", "deploy", &bundle]).ok();
        (0..3).for_each(|number| wait_for_version(&cluster[number], version));
    }
}

/// Returns the path of the partially downloaded layer, if there is one.
fn partial_layer(node: &Node) -> Option<PathBuf> {
    let entries = fs::read_dir(node.data_dir().join("blobs/partial")).ok()?;
    let mut paths = entries.flatten().map(|entry| entry.path());
    paths.find(|path| path.extension().is_none())
}

/// Waits until the node has `thirds` thirds of the layer.
fn wait_for_thirds(node: &Node, thirds: u64) {
    within(
        TRANSFER_TIMEOUT,
        &format!("{thirds} thirds of it are there"),
        || {
            let files = fs::read_dir(partial_layer(node)?.with_extension("files")).ok()?;
            let files = files.flatten().flat_map(|file| file.metadata());
            let bytes: u64 = files.map(|file| file.blocks() * 512).sum();
            (bytes > NOISE_SIZE as u64 / 3 * thirds).then_some(())
        },
    );
}

#[test]
fn layer_download_resumes_after_a_crash_and_a_power_loss() {
    let mut cluster = Cluster::start(1, 1);
    build_image(&cluster[0], 1, false);
    cluster[1].set_flags(&["--image-rate", "3m"]);
    cluster[1].stop_agent();
    cluster[1].start_agent();
    let start = Instant::now();
    let before = cluster[0].sent_bytes();
    create_global_service(&cluster[0]);
    wait_for_thirds(&cluster[1], 1);
    let output = cluster[0].docker(&["service", "ps", "--no-trunc", "all"]);
    assert!(output.out.contains("Preparing"), "{output}");
    cluster[1].kill_agent();
    cluster[1].start_agent();
    wait_for_thirds(&cluster[1], 2);
    // The reboot disconnects the network first.
    cluster[1].reboot();
    wait_for_version(&cluster[1], 1);
    // 30 MB at 3 MB/s. This is a lower bound, so a slow machine cannot break it.
    let elapsed = start.elapsed();
    assert!(elapsed > Duration::from_secs(9), "it took only {elapsed:?}");
    let sent = cluster[0].sent_bytes() - before;
    // Compare with the whole image. Parts that were in flight at each interruption are sent twice.
    let image = fs::metadata(cluster[0].dir().join("big.tar")).expect("it was made");
    let copies = sent as f64 / image.len() as f64;
    eprintln!("killed, and without power: {copies:.2} copies were sent");
    assert!(copies < 1.3, "{copies:.2} copies were sent");
    assert_eq!(partial_layer(&cluster[1]), None);
}

/// Returns the image's reference pinned by digest.
pub(crate) fn pinned_reference(source: &Node, image: &str) -> String {
    let format = "{{index .RepoDigests 0}}";
    let output = source.docker(&["image", "inspect", "--format", format, image]);
    output.ok().to_owned()
}

/// Allows a worker to fetch any image.
pub(crate) fn allow_prefetch(manager: &Node, worker: &Node) {
    let label = "--label-add=skep.prefetch=true";
    manager
        .docker(&["node", "update", label, worker.hostname()])
        .ok();
}

#[test]
fn peer_with_corrupt_data_is_logged_and_the_pull_succeeds() {
    let cluster = Cluster::start(1, 2);
    build_image(&cluster[0], 1, false);
    let archive = cluster[0].dir().join("saved.tar").display().to_string();
    let save = ["save", "-o", &archive, "big:1", "busybox"];
    cluster[0].docker(&save).ok();
    cluster[1].docker(&["load", "-i", &archive]).ok();
    until("both are known to have both", || {
        let response = cluster[2].api("GET", "/skep/v1/nodes", None).json;
        let nodes = response.as_array()?.iter();
        let holders = nodes.filter(|node| node["Images"]["Count"] == 2);
        (holders.count() == 2).then_some(())
    });
    let inside = |dir: &str| {
        let entries =
            fs::read_dir(cluster[1].data_dir().join(dir)).expect("read the store directory");
        entries.flatten().map(|entry| entry.path())
    };
    // Peers are served a layer rebuilt from the unpacked files, so corrupt one of those.
    let mut files = inside("layers").map(|layer| layer.join("noise"));
    let file = files.find(|file| file.exists()).expect("the layer");
    fs::write(&file, vec![7; NOISE_SIZE]).expect("it can be damaged");

    let pinned = |image: &str| pinned_reference(&cluster[0], image);
    allow_prefetch(&cluster[0], &cluster[2]);
    let name = pinned("big:1");
    cluster[2].docker(&["pull", &name]).ok();
    let output = cluster[2].docker(&["run", "--rm", &name, "cat", "/version"]);
    assert_eq!(output.ok(), "1");
    let log = cluster[2].log() + &cluster[1].log();
    let corrupt_peer = cluster.id_of(1);
    assert!(
        log.contains(&format!("node {corrupt_peer} sent wrong bytes"))
            || log.contains("damaged on disk"),
        "{log}"
    );

    // The pull reports progress.
    cluster[2].docker(&["image", "prune", "-af"]).ok();
    let pull = format!("/images/create?fromImage={name}");
    let response = cluster[2].api_text("POST", &pull, None).text;
    for word in ["Pulling from", "Downloading", "Downloaded newer image"] {
        assert!(response.contains(word), "{response}");
    }

    // Node 1 still advertises the other image after its blobs are deleted.
    inside("blobs/sha256").for_each(|blob| fs::remove_file(blob).expect("it can be removed"));
    let name = pinned("busybox");
    let output = cluster[2].docker(&["run", "--rm", &name, "echo", "here"]);
    assert_eq!(output.ok(), "here");
}

/// Restarts the agent with a read-only bundle directory, like a write-protected USB stick.
fn mount_stick(node: &mut Node, stick: &str) {
    node.stop_agent();
    node.set_private_mounts(&format!(
        "mount --bind {stick} {stick} && mount -o remount,bind,ro {stick}"
    ));
    node.set_flags(&["--bundle-dir", stick]);
    node.start_agent();
}

#[test]
fn read_only_stick_does_not_redeploy_old_bundles_on_another_node() {
    let mut cluster = Cluster::start(1, 1);
    cluster[0].load("busybox");
    let stick = cluster[0].dir().join("stick");
    fs::create_dir(&stick).expect("create directory");
    let bundle = |node: &Node, name: &str| {
        let stack = node.dir().join("idle.yml");
        let made = node.dir().join(name);
        let text = "services: {idle: {image: busybox, deploy: {replicas: 0}}}";
        fs::write(&stack, text).expect("a file can be written");
        let from = stack.display().to_string();
        let to = made.display().to_string();
        node.skep(&["bundle", "create", &from, "-o", &to]).ok();
        fs::rename(&made, stick.join(name)).expect("a file can be moved");
    };
    let has_service = |node: &Node, service: &str| {
        let output = node.docker(&["service", "ls", "--format", "{{.Name}}"]);
        output.lines().contains(&service)
    };
    bundle(&cluster[0], "old.skep");
    let stick_path = stick.display().to_string();
    mount_stick(&mut cluster[0], &stick_path);
    let marker = until("the swarm remembers it", || {
        let output = cluster[0].docker(&["config", "ls", "--format", "{{.Name}}"]);
        let name = output.out.trim().to_owned();
        name.starts_with("skep.bundle.").then_some(name)
    });
    let marker = cluster[0].docker(&["config", "inspect", "--pretty", &marker]);
    assert!(marker.out.contains("\nold.skep sha256:"), "{marker}");
    cluster[0].docker(&["service", "rm", "old_idle"]).ok();

    mount_stick(&mut cluster[1], &stick_path);
    bundle(&cluster[0], "new.skep");
    until("what is new is deployed", || {
        has_service(&cluster[1], "new_idle").then_some(())
    });
    assert!(!has_service(&cluster[1], "old_idle"));
    assert!(!cluster[1].log().contains("/old.skep"));
}

#[test]
fn prefetch_fetches_an_image_before_a_task_needs_it() {
    // One node more than keep a copy anyway.
    let cluster = Cluster::start(1, 3);
    cluster[0].load("busybox");
    let prefetch = [
        "image",
        "prefetch",
        "--constraint",
        "node.role==worker",
        "busybox",
    ];
    let output = cluster[1].skep(&prefetch);
    assert!(output.ok().contains("has the image"), "{output}");
    let assert_on_workers = |image: &str| {
        for worker in [1, 2, 3] {
            let images = cluster[worker].docker(&["images", "-q", image]);
            assert_eq!(images.lines().len(), 1, "{images}");
        }
    };
    assert_on_workers("busybox");
    let no_match = [
        "image",
        "prefetch",
        "--constraint",
        "node.hostname==none",
        "busybox",
    ];
    cluster[0]
        .skep(&no_match)
        .fails_with("no node meets these constraints");
    cluster[1]
        .skep(&["image", "prefetch", "nowhere:1"])
        .fails_with("No such image: nowhere:1");

    // A stack can request a prefetch. This one has no tasks that would pull the image.
    cluster[0].load("web1");
    let file = cluster[0].dir().join("stack.yml");
    let stack = "x-skep-prefetch: true\nservices: {web: {image: 'web:1', deploy: {replicas: 0}}}";
    fs::write(&file, stack).expect("a file can be written");
    let file = file.to_string_lossy();
    let deploy = ["stack", "deploy", "-c", &file, "shop"];
    cluster[0].skep(&deploy).ok();
    assert_on_workers("web:1");

    // With `--prefetch`, an update starts only after the nodes have its image.
    let update = |image: &str| {
        let args = ["service", "update", "-d", "--prefetch", "--image", image];
        cluster[0].skep(&[&args[..], &["shop_web"]].concat())
    };
    update("nowhere:1").fails_with("No such image: nowhere:1");
    let format = "{{.Spec.TaskTemplate.ContainerSpec.Image}}";
    let output = cluster[0].docker(&["service", "inspect", "--format", format, "shop_web"]);
    assert!(output.ok().starts_with("web:1"), "{output}");
    cluster[0].load("web2");
    update("web:2").ok();
    assert_on_workers("web:2");
}

/// Takes a write lease on a file. The kernel then blocks every `open` of it, for 45 s at most.
const HOLD_LEASE: &str = "import fcntl, os, signal, sys
signal.signal(signal.SIGIO, signal.SIG_IGN)
fcntl.fcntl(os.open(sys.argv[1], os.O_RDONLY), fcntl.F_SETLEASE, fcntl.F_WRLCK)
print('leased')
signal.pause()";

/// The holder's reads of the image's config hang, as on a card that is busy, while its gossip goes on.
#[test]
fn a_task_waits_for_a_silent_holder_and_asks_no_registry() {
    let cluster = Cluster::unjoined(2);
    cluster.init();
    cluster[0].load("web1");
    let create = "service create -d --name web --constraint node.role==worker web:1";
    cluster[0].skep(&create.split(' ').collect::<Vec<_>>()).ok();
    let id = cluster[0].skep(&["image", "inspect", "-f", "{{.Id}}", "web:1"]);
    let config = cluster[0]
        .data_dir()
        .join("blobs")
        .join(id.ok().replace(':', "/"));
    let lease = cluster[0].spawn(&["python3", "-uc", HOLD_LEASE, &config.to_string_lossy()]);
    until("the file is leased", || {
        lease.output().contains("leased").then_some(())
    });

    cluster.join(1, "worker").ok();
    let tasks = || {
        let format = "{{.CurrentState}} {{.Error}}";
        cluster[0]
            .skep(&["service", "ps", "--no-trunc", "--format", format, "web"])
            .out
    };
    within(TRANSFER_TIMEOUT, "the task says why it waits", || {
        tasks().contains("is busy or does not answer").then_some(())
    });
    drop(lease);

    within(TRANSFER_TIMEOUT, "the task runs", || {
        tasks().starts_with("Running").then_some(())
    });
    assert_eq!(tasks().lines().count(), 1, "{}", tasks());
    let log = cluster[1].log();
    assert!(!log.contains("asking its registry"), "{log}");
}

#[test]
fn layers_of_a_chunk_or_two_reach_another_node() {
    let cluster = Cluster::start(2, 0);
    cluster[0].load("web1");
    // An empty layer, and those around the smallest size of a chunk.
    for bytes in [0, 1, 600, 1_500, 2_500] {
        let name = format!("small{bytes}");
        let fill = format!("head -c {bytes} /dev/urandom >/file");
        let run = ["run", "--name", &name, "web:1", "sh", "-c", &fill];
        let create = ["create", "--name", &name, "web:1"];
        cluster[0]
            .skep(if bytes == 0 { &create } else { &run })
            .ok();
        cluster[0].skep(&["commit", &name, &name]).ok();
        cluster[1].skep(&["pull", &name]).ok();
    }
}

/// The manager reaches both workers, but its own transfer takes minutes.
#[test]
fn a_task_waits_for_a_loader_that_is_out_of_reach_and_names_it() {
    let mut cluster = Cluster::start(1, 2);
    cluster[0].stop_agent();
    cluster[0].set_flags(&["--image-rate", "16k"]);
    cluster[0].start_agent();
    cluster[1].drop_packets_from(&cluster[2]);
    cluster[2].drop_packets_from(&cluster[1]);
    within(TRANSFER_TIMEOUT, "the pair is named", || {
        let listed = cluster[0].skep(&["alert", "ls"]).out;
        listed.contains("NodesApart").then_some(())
    });
    // In an agent's first 20 s, it retries every fetch.
    std::thread::sleep(Duration::from_secs(20));
    cluster[1].load("web1");
    let create = "service create -d --name web --constraint node.hostname==n2 web:1";
    cluster[0].skep(&create.split(' ').collect::<Vec<_>>()).ok();
    let wait_for_status = |manager: &Node, text: &str| {
        within(TRANSFER_TIMEOUT, text, || {
            let tasks = manager.skep(&["service", "ps", "--no-trunc", "web"]);
            tasks.out.contains(text).then_some(())
        });
    };
    wait_for_status(&cluster[0], "node n1 is busy or does not answer");
    let log = cluster[2].log();
    assert!(!log.contains("asking its registry"), "{log}");

    cluster[1].power_off();
    wait_for_status(&cluster[0], "node n1 does not answer");
}
