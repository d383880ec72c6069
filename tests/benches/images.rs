//! Measures image distribution: the time until all nodes have an image over slow links, compared
//! with manual copying and with a registry, and the bytes transferred after one line of a large
//! image changes.

use crate::report::{Budget, Report};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use skep_tests::{Beside, Board, Client, Cluster, Lan, Ran, root, run_for, until};
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::thread::scope;
use std::time::{Duration, Instant};

/// Number of nodes that fetch the image from the one that has it.
const WANTING: usize = 4;
/// Link bandwidth in each direction.
const CABLE: &str = "20mbit";
const IMAGE: &str = "redis:sample";
/// Debian packages with some 200 MB of files.
const PACKAGES: &str = "gcc python3";
const REGISTRY_PORT: u16 = 5000;
const COPY_PORT: u16 = 5001;
/// Timeout for any single command.
const PATIENCE: Duration = Duration::from_secs(1800);

pub(crate) fn measure(report: &mut Report) {
    spread(report);
    change(report);
}

fn say(board: &Board, client: Client, words: &[&str]) -> Ran {
    let ran = run_for(PATIENCE, board.client_command(client).args(words));
    ran.ok();
    ran
}

/// Distributes one image to all nodes by prefetch, by save and load, and from a registry.
fn spread(report: &mut Report) {
    let mut cluster = Cluster::apart(1 + WANTING);
    let (registry, _serving) = serve_registry(cluster[0].lan());
    let host = SocketAddr::new(registry.address(), REGISTRY_PORT).to_string();
    for number in 0..=WANTING {
        cluster[number].stop_agent();
        cluster[number].flags(&["--insecure-registry", &host]);
        cluster[number].start_agent();
    }
    cluster.init();
    for number in 1..=WANTING {
        cluster.join(number, "worker").ok();
        cluster.sees(0, number, "ready", |node| node.status == "Ready");
    }
    let holder = &cluster[0];
    let wanting: Vec<&Board> = (1..=WANTING).map(|number| &cluster[number]).collect();
    let forget = || {
        for board in &wanting {
            say(board, Client::Docker, &["image", "prune", "-af"]);
        }
    };
    let remote = format!("{host}/{IMAGE}");
    holder.load("redis");
    say(holder, Client::Docker, &["tag", IMAGE, &remote]);
    say(holder, Client::Docker, &["push", &remote]);
    narrow(&[&wanting[..], &[holder, &registry]].concat());

    let before = holder.sent_bytes();
    let ours = say(holder, Client::Skep, &["image", "prefetch", IMAGE]).took;
    let sent = holder.sent_bytes() - before;
    forget();
    let (start, before) = (Instant::now(), holder.sent_bytes());
    wanting.iter().for_each(|board| copy(holder, board));
    let (by_hand, sent_by_hand) = (start.elapsed(), holder.sent_bytes() - before);
    forget();
    let (start, pull) = (Instant::now(), ["pull", &remote]);
    scope(|all| {
        for board in &wanting {
            all.spawn(move || say(board, Client::Docker, &pull));
        }
    });
    let pulled = start.elapsed();

    let what = format!("{IMAGE} to {WANTING} nodes over {CABLE}, to save | load on each");
    report.time(&what, ours, Some(by_hand), Budget::None);
    report.time("the same, to a registry", ours, Some(pulled), Budget::None);
    let what = "sent by its first holder, to save | load";
    megabytes(report, what, sent, sent_by_hand);
}

/// Starts Debian's `docker-registry` on a separate node.
fn serve_registry(lan: &Arc<Lan>) -> (Board, Beside) {
    let board = Board::prepare(lan, "registry");
    let folder = board.folder();
    let text = format!(
        "version: 0.1\nlog: {{level: warn}}\nhttp: {{addr: \":{REGISTRY_PORT}\"}}\n\
         storage: {{filesystem: {{rootdirectory: {}/registry}}}}\n",
        folder.display()
    );
    let config = folder.join("registry.yml");
    fs::write(&config, text).expect("a file can be written");
    let serving = board.program(&["docker-registry", "serve", &config.to_string_lossy()]);
    until("the registry listens", || {
        let words = ["ss", "-Hltn", &format!("sport = :{REGISTRY_PORT}")];
        (!board.run(&words).out.is_empty()).then_some(())
    });
    (board, serving)
}

/// Limits the links of these nodes to [`CABLE`] in both directions.
fn narrow(boards: &[&Board]) {
    let shape = format!("root tbf rate {CABLE} burst 64kb latency 200ms");
    for board in boards {
        let own = format!("tc qdisc replace dev eth0 {shape}");
        board.run(&["sh", "-ec", &own]).ok();
    }
    // Limit inbound traffic on the LAN side of each veth pair.
    let ends = "$(ip -o link show type veth | cut -d: -f2 | cut -d@ -f1)";
    let street = format!("for end in {ends}; do tc qdisc replace dev $end {shape}; done");
    boards[0].lan().run(&["sh", "-ec", &street]).ok();
}

/// Equivalent of `docker save | ssh NODE docker load`, without the overhead of ssh.
fn copy(from: &Board, to: &Board) {
    let there = SocketAddr::new(to.address(), COPY_PORT);
    let listener = standing_at(to, || TcpListener::bind(there)).expect("it listens");
    let stream = standing_at(from, || TcpStream::connect(there)).expect("it connects");
    scope(|all| {
        all.spawn(|| {
            let (stream, _) = listener.accept().expect("somebody connected");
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
fn standing_at<T: Send>(board: &Board, work: impl FnOnce() -> T + Send) -> T {
    let place = File::open(format!("/proc/{}/ns/net", board.agent_pid()));
    let place = place.expect("its agent runs");
    scope(|all| {
        let there = all.spawn(|| {
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(place.as_fd(), network).expect("root may enter it");
            work()
        });
        there.join().expect("it is done")
    })
}

/// Measures the size of a large image and of a version with one changed line: sent to a node, in a
/// bundle, and on disk.
fn change(report: &mut Report) {
    let mut cluster = Cluster::of(1, 1);
    cluster[1].stop_agent();
    cluster[1].flags(&["--image-share-all"]);
    cluster[1].start_agent();
    cluster.sees(0, 1, "ready", |node| node.status == "Ready");
    let holder = &cluster[0];
    let folder = holder.folder();
    let path = |name: &str| folder.join(name).to_string_lossy().into_owned();
    let sh = |script: &str| {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).arg(root());
        run_for(PATIENCE, command.current_dir(&folder)).ok();
    };
    sh(&format!(
        "mkdir tree && \"$0/cross/debian\" \"$(dpkg --print-architecture)\" {PACKAGES} >tree.tar \
         && tar -C tree -xf tree.tar --exclude='./dev/*' && rm tree.tar"
    ));
    // Builds a version and its bundle. Each even version's bundle is based on the previous one.
    let make = |version: usize, tar: &str| {
        let (image, stack) = (format!("large:{version}"), path("stack.yml"));
        sh(&format!(
            "echo version {version} >tree/etc/issue \
             && tar -C tree --sort=name --mtime=@0 {tar} large.tar ."
        ));
        say(
            holder,
            Client::Docker,
            &["import", &path("large.tar"), &image],
        );
        let text = format!("services: {{large: {{image: '{image}'}}}}");
        fs::write(&stack, text).expect("a file can be written");
        let [base, bundle] = [version - 1, version].map(|of| path(&format!("{of}.skep")));
        let words = ["bundle", "create", &stack, "-o", &bundle, "--base", &base];
        let count = if version.is_multiple_of(2) { 7 } else { 5 };
        say(holder, Client::Skep, &words[..count]);
        (image, fs::metadata(bundle).map_or(0, |about| about.len()))
    };
    let [(whole, bundle, one), (changed, next, both)] = [1, 2].map(|version| {
        let (image, bundle) = make(version, "-cf");
        let before = holder.sent_bytes();
        say(holder, Client::Skep, &["image", "prefetch", &image]);
        let sent = holder.sent_bytes() - before;
        (sent, bundle, [holder, &cluster[1]].map(stored))
    });
    let what = "one line changed, sent to a node, to without chunks";
    megabytes(report, what, changed, whole);
    let what = "the same as a bundle with --base, to one without";
    megabytes(report, what, next, bundle);
    let [bundle, next] = [3, 4].map(|version| make(version, "-czf").1);
    megabytes(report, "the same of a compressed layer", next, bundle);
    let what = "one line changed, on the card, to the first version";
    megabytes(report, what, both[0] - one[0], one[0]);
    let what = "the same with --image-share-all";
    megabytes(report, what, both[1] - one[1], one[1]);
}

/// Returns the disk usage of a node's data directory in bytes.
fn stored(board: &Board) -> u64 {
    let told = board.run(&["du", "-sB1", &board.data().to_string_lossy()]);
    let bytes = told.ok().split('\t').next();
    bytes
        .and_then(|bytes| bytes.parse().ok())
        .expect("du tells bytes")
}

fn megabytes(report: &mut Report, what: &str, ours: u64, peer: u64) {
    let [ours, peer] = [ours, peer].map(|bytes| bytes as f64 / 1e6);
    report.row(what, "MB", ours, Some(peer), Budget::None);
}
