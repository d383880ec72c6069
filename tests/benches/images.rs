//! Measures image distribution: the time until all nodes have an image over slow links, compared
//! with manual copying and with a registry, and the bytes transferred after one line of a large
//! image changes.

use crate::report::{Budget, Report};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_tests::{
    Background, Client, Cluster, CmdOutput, Lan, Node, root, run_with_timeout, until,
};
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::scope;
use std::time::{Duration, Instant};

/// Number of nodes that fetch the image from the one that has it.
const RECEIVERS: usize = 4;
/// Link bandwidth in each direction.
const BANDWIDTH: &str = "20mbit";
const IMAGE: &str = "redis:sample";
/// Debian packages with some 200 MB of files.
const PACKAGES: &str = "gcc python3";
const REGISTRY_PORT: u16 = 5000;
const COPY_PORT: u16 = 5001;
/// Timeout for any single command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(1800);

pub(crate) fn measure(report: &mut Report) {
    measure_distribution(report);
    measure_small_change(report);
}

fn run_client(node: &Node, client: Client, args: &[&str]) -> CmdOutput {
    let output = run_with_timeout(COMMAND_TIMEOUT, node.client_command(client).args(args));
    output.ok();
    output
}

/// Distributes one image to all nodes by prefetch, by save and load, and from a registry.
fn measure_distribution(report: &mut Report) {
    let mut cluster = Cluster::unjoined(1 + RECEIVERS);
    let (registry, _serving) = serve_registry(cluster[0].lan());
    let host = SocketAddr::new(registry.address(), REGISTRY_PORT).to_string();
    for number in 0..=RECEIVERS {
        cluster[number].stop_agent();
        cluster[number].set_flags(&["--insecure-registry", &host]);
        cluster[number].start_agent();
    }
    cluster.init();
    for number in 1..=RECEIVERS {
        cluster.join(number, "worker").ok();
        cluster.wait_for_node(0, number, "ready", |node| node.status == "Ready");
    }
    let seeder = &cluster[0];
    let receivers: Vec<&Node> = (1..=RECEIVERS).map(|number| &cluster[number]).collect();
    let prune_images = || {
        for host_node in &receivers {
            run_client(host_node, Client::Docker, &["image", "prune", "-af"]);
        }
    };
    let remote = format!("{host}/{IMAGE}");
    seeder.load("redis");
    run_client(seeder, Client::Docker, &["tag", IMAGE, &remote]);
    run_client(seeder, Client::Docker, &["push", &remote]);
    limit_bandwidth(&[&receivers[..], &[seeder, &registry]].concat());

    let before = seeder.sent_bytes();
    let ours = run_client(seeder, Client::Skep, &["image", "prefetch", IMAGE]).elapsed;
    let sent = seeder.sent_bytes() - before;
    prune_images();
    let start = Instant::now();
    let before = seeder.sent_bytes();
    receivers
        .iter()
        .for_each(|host_node| save_and_load(seeder, host_node));
    let manual = start.elapsed();
    let sent_manual = seeder.sent_bytes() - before;
    prune_images();
    let start = Instant::now();
    let pull = ["pull", &remote];
    scope(|all| {
        for host_node in &receivers {
            all.spawn(move || run_client(host_node, Client::Docker, &pull));
        }
    });
    let pulled = start.elapsed();

    let what = format!("{IMAGE} to {RECEIVERS} nodes over {BANDWIDTH}, to save | load on each");
    report.add_time(&what, ours, Some(manual), Budget::None);
    report.add_time("the same, to a registry", ours, Some(pulled), Budget::None);
    let what = "sent by its first holder, to save | load";
    report_megabytes(report, what, sent, sent_manual);
}

/// Starts Debian's `docker-registry` on a separate node.
fn serve_registry(lan: &Arc<Lan>) -> (Node, Background) {
    let node = Node::prepare(lan, "registry");
    let dir = node.dir();
    let text = format!(
        "version: 0.1\nlog: {{level: warn}}\nhttp: {{addr: \":{REGISTRY_PORT}\"}}\n\
         storage: {{filesystem: {{rootdirectory: {}/registry}}}}\n",
        dir.display()
    );
    let config = dir.join("registry.yml");
    fs::write(&config, text).expect("a file can be written");
    let serving = node.spawn(&["docker-registry", "serve", &config.to_string_lossy()]);
    until("the registry listens", || {
        let args = ["ss", "-Hltn", &format!("sport = :{REGISTRY_PORT}")];
        (!node.run(&args).out.is_empty()).then_some(())
    });
    (node, serving)
}

/// Limits the links of these nodes to [`BANDWIDTH`] in both directions.
fn limit_bandwidth(nodes: &[&Node]) {
    let shape = format!("root tbf rate {BANDWIDTH} burst 64kb latency 200ms");
    for node in nodes {
        let own = format!("tc qdisc replace dev eth0 {shape}");
        node.run(&["sh", "-ec", &own]).ok();
    }
    // Limit inbound traffic on the LAN side of each veth pair.
    let ends = "$(ip -o link show type veth | cut -d: -f2 | cut -d@ -f1)";
    let lan_script = format!("for end in {ends}; do tc qdisc replace dev $end {shape}; done");
    nodes[0].lan().run(&["sh", "-ec", &lan_script]).ok();
}

/// Equivalent of `docker save | ssh NODE docker load`, without the overhead of ssh.
fn save_and_load(from: &Node, to: &Node) {
    let address = SocketAddr::new(to.address(), COPY_PORT);
    let listener = in_netns(to, || TcpListener::bind(address)).expect("it listens");
    let stream = in_netns(from, || TcpStream::connect(address)).expect("it connects");
    scope(|all| {
        all.spawn(|| {
            let (stream, _) = listener.accept().expect("accept the connection");
            let mut load = to.client_command(Client::Docker);
            let load = load.arg("load").stdin(OwnedFd::from(stream));
            let loaded = load.stdout(Stdio::null()).status();
            assert!(loaded.is_ok_and(|status| status.success()), "not loaded");
        });
        // Dropped at the end, which closes the stream.
        let mut save = from.client_command(Client::Docker);
        let saved = save.args(["save", IMAGE]).stdout(OwnedFd::from(stream));
        assert!(saved.status().is_ok_and(|status| status.success()));
    });
}

/// Runs `work` in a node's network namespace.
fn in_netns<T: Send>(node: &Node, work: impl FnOnce() -> T + Send) -> T {
    let netns = File::open(format!("/proc/{}/ns/net", node.agent_pid()));
    let netns = netns.expect("its agent runs");
    scope(|all| {
        let thread = all.spawn(|| {
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(netns.as_fd(), network).expect("root may enter it");
            work()
        });
        thread.join().expect("the thread does not panic")
    })
}

/// Measures the size of a large image and of a version with one changed line: sent to a node, in a
/// bundle, and on disk.
fn measure_small_change(report: &mut Report) {
    let mut cluster = Cluster::start(1, 1);
    cluster[1].stop_agent();
    cluster[1].set_flags(&["--image-share-all"]);
    cluster[1].start_agent();
    cluster.wait_for_node(0, 1, "ready", |node| node.status == "Ready");
    let seeder = &cluster[0];
    let dir = seeder.dir();
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    let sh = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(root());
        run_with_timeout(COMMAND_TIMEOUT, command.current_dir(&dir)).ok();
    };
    sh(&format!(
        "mkdir tree && \"$0/cross/debian\" \"$(dpkg --print-architecture)\" {PACKAGES} >tree.tar \
         && tar -C tree -xf tree.tar --exclude='./dev/*' && rm tree.tar"
    ));
    // Builds a version and its bundle. Each even version's bundle is based on the previous one.
    let make = |version: usize, tar: &str| {
        let image = format!("large:{version}");
        let stack = path("stack.yml");
        sh(&format!(
            "echo version {version} >tree/etc/issue \
             && tar -C tree --sort=name --mtime=@0 {tar} large.tar ."
        ));
        run_client(
            seeder,
            Client::Docker,
            &["import", &path("large.tar"), &image],
        );
        let text = format!("services: {{large: {{image: '{image}'}}}}");
        fs::write(&stack, text).expect("a file can be written");
        let [base, bundle] = [version - 1, version].map(|n| path(&format!("{n}.skep")));
        let args = ["bundle", "create", &stack, "-o", &bundle, "--base", &base];
        let count = if version.is_multiple_of(2) { 7 } else { 5 };
        run_client(seeder, Client::Skep, &args[..count]);
        (
            image,
            fs::metadata(bundle).map_or(0, |metadata| metadata.len()),
        )
    };
    let [(full, bundle, one), (changed, next, both)] = [1, 2].map(|version| {
        let (image, bundle) = make(version, "-cf");
        let before = seeder.sent_bytes();
        run_client(seeder, Client::Skep, &["image", "prefetch", &image]);
        let sent = seeder.sent_bytes() - before;
        (sent, bundle, [seeder, &cluster[1]].map(disk_usage))
    });
    let what = "one line changed, sent to a node, to without chunks";
    report_megabytes(report, what, changed, full);
    let what = "the same as a bundle with --base, to one without";
    report_megabytes(report, what, next, bundle);
    let [bundle, next] = [3, 4].map(|version| make(version, "-czf").1);
    report_megabytes(report, "the same of a compressed layer", next, bundle);
    let what = "one line changed, on the card, to the first version";
    report_megabytes(report, what, both[0] - one[0], one[0]);
    let what = "the same with --image-share-all";
    report_megabytes(report, what, both[1] - one[1], one[1]);
}

/// Returns the disk usage of a node's data directory in bytes.
fn disk_usage(node: &Node) -> u64 {
    let output = node.run(&["du", "-sB1", &node.data_dir().to_string_lossy()]);
    let bytes = output.ok().split('\t').next();
    bytes
        .and_then(|bytes| bytes.parse().ok())
        .expect("du prints a byte count")
}

fn report_megabytes(report: &mut Report, what: &str, ours: u64, peer: u64) {
    let [ours, peer] = [ours, peer].map(|bytes| bytes as f64 / 1e6);
    report.add_row(what, "MB", ours, Some(peer), Budget::None);
}
