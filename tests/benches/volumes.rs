//! Measures replicated volumes beside rsync, between two nodes with ext4 disks.
//!
//! Bytes are counted at the links and the loop devices. Pauses are those that the primary reports.
//! rsync talks to its own daemon without encryption, and a `syncfs` makes its copy durable.

#[path = "volume_points.rs"]
mod points;

use crate::api::ApiClient;
use crate::report::{Budget, Report, median, medians};
use rustix::fs::{Advice, fadvise, syncfs};
use skep_tests::{Background, Cluster, Node, run, run_with_timeout, until};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Has inodes for skep's and rsync's copies of the many files.
const DISK_MEGABYTES: u64 = 4096;
const ROUNDS: usize = 3;
/// After this time, skep trusts a file's timestamps.
const REST: Duration = Duration::from_millis(2200);
const IDLE: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(300);
const CARD_BYTES_PER_SECOND: u64 = 20_000_000;
/// Four rows fill a page, so this makes 100 MB.
const CREATE: &str = "CREATE TABLE t (n INTEGER PRIMARY KEY, v); \
    INSERT INTO t SELECT value, randomblob(1000) FROM generate_series(1, 97400);";
/// Changes 1,000 rows, each on a page of its own.
const UPDATE: &str = "UPDATE t SET v = randomblob(1000) WHERE n % 97 = 0 AND n <= 97000;";
/// While `busy` exists, keeps writing the first byte of an SQLite file.
const WRITER: &str = "while :; do [ ! -e /v/busy ] || printf S 1<> /v/file; usleep 200000; done";

pub(crate) fn measure(report: &mut Report) {
    points::measure(report);
    if std::env::var_os("SKEP_ONLY_POINTS").is_some() {
        return;
    }
    let mut pair = Pair::start();
    idle(&pair, report);
    database(&pair, report);
    slow_disk(&mut pair, report);
    many_files(&pair, report);
    drop(pair);
    reflinks(report);
}

fn idle(pair: &Pair, report: &mut Report) {
    let volume = pair.volume("idle");
    write_noise(&volume.dir.join("file"), 1_000_000);
    volume.replicate("1s");
    volume.rsync(&[]);
    volume.mount();
    sleep(3 * REST);
    let pauses = volume.total("Pauses");
    let costs = [pair.cost(|| sleep(IDLE)), pair.cost(|| volume.rsync(&[]))];
    let [ours, peer] = costs.map(|it| (it.written[0] + it.written[1]) * 1e6);
    report.add_row(
        "idle volume, 10 rounds: written on both nodes",
        "B",
        ours,
        Some(peer),
        Budget::AtMost(0.0),
    );
    let pauses = (volume.total("Pauses") - pauses) as f64;
    report.add_row(
        "idle volume: paused",
        "times",
        pauses,
        None,
        Budget::AtMost(0.0),
    );
}

fn database(pair: &Pair, report: &mut Report) {
    let volumes = ["db1", "db2", "db3"].map(|name| pair.volume(name));
    volumes.iter().for_each(|it| it.sql(CREATE));
    first_copy(&volumes, "100 MB", report);
    let [.., volume] = volumes;
    volume.mount();
    for flags in [&[][..], &["--inplace", "-B4096"]] {
        volume.sql(UPDATE);
        sleep(REST);
        let ours = pair.cost(|| volume.sync());
        let peer = pair.cost(|| volume.rsync(flags));
        let label = |what| format!("1,000 rows, beside rsync {flags:?}: {what}");
        report.add_row(
            &label("sent"),
            "MB",
            ours.sent,
            Some(peer.sent),
            Budget::AtMost(6.0),
        );
        report.add_row(
            &label("replica writes"),
            "MB",
            ours.written[1],
            Some(peer.written[1]),
            Budget::AtMost(points::ROUND_MEGABYTES_MAX),
        );
        report.add_row(
            &label("primary writes"),
            "MB",
            ours.written[0],
            Some(peer.written[0]),
            Budget::None,
        );
        report.add_time(&label("time"), ours.time, Some(peer.time), Budget::None);
    }
    let rested = Duration::from_millis(volume.total("LastPauseMs"));
    report.add_time(
        "pause: 1,000 rows, then 2 s of rest",
        rested,
        None,
        Budget::AtMost(250.0),
    );
    let pause = volume.busy_pause(ROUNDS, || volume.sql(UPDATE));
    report.add_time(
        "pause: 1,000 rows, still changing",
        pause,
        None,
        Budget::AtMost(250.0),
    );
    report.add_time(
        "pause per MB: page cache",
        volume.per_megabyte(pause),
        None,
        Budget::None,
    );
    planned_move(&volume, report);
}

/// Reports the median copy of volumes that are alike, and the peak of memory.
fn first_copy(volumes: &[Volume<'_>], what: &str, report: &mut Report) {
    let pair = volumes[0].pair;
    let agents = [0, 1].map(|it| PathBuf::from(format!("/proc/{}", pair.cluster[it].agent_pid())));
    sleep(REST);
    let before = agents.each_ref().map(|it| anonymous(it));
    let mut growth = 0.0_f64;
    let mut largest_rsync = 0.0_f64;
    let sample = || {
        for (agent, before) in agents.iter().zip(before) {
            growth = growth.max(anonymous(agent) - before);
        }
        for process in fs::read_dir("/proc").unwrap().flatten().map(|it| it.path()) {
            if fs::read(process.join("comm")).is_ok_and(|it| it == b"rsync\n") {
                largest_rsync = largest_rsync.max(anonymous(&process));
            }
        }
    };
    let costs: (Vec<_>, Vec<_>) = repeat_during(Duration::from_millis(40), sample, || {
        let both = |it: &Volume<'_>| {
            (
                pair.cost(|| it.replicate("1h")),
                pair.cost(|| it.rsync(&[])),
            )
        };
        volumes.iter().map(both).unzip()
    });
    let [ours, peer] = [costs.0, costs.1].map(|mut costs| {
        costs.sort_by_key(|it| it.time);
        costs.remove(costs.len() / 2)
    });
    let label = |figure| format!("first copy of {what}: {figure}");
    report.add_time(
        &label("time"),
        ours.time,
        Some(peer.time),
        Budget::AtMostTimesPeer(1.5),
    );
    report.add_row(
        &label("replica writes"),
        "MB",
        ours.written[1],
        Some(peer.written[1]),
        Budget::None,
    );
    report.add_row(
        &label("extra anonymous memory"),
        "MiB",
        growth,
        Some(largest_rsync),
        Budget::AtMost(16.0),
    );
}

/// Compares a move, from the command until the new task runs, with a restart in place.
fn planned_move(volume: &Volume<'_>, report: &mut Report) {
    let Volume { pair, name, .. } = *volume;
    let replace = |command: &str| {
        let old = pair.api.running_containers(name);
        let began = Instant::now();
        pair.skep(command);
        pair.api.wait_until("a new task runs", |api| {
            api.running_containers(name)
                .iter()
                .any(|it| !old.contains(it))
        });
        began.elapsed()
    };
    let [moved, restarted] = medians(ROUNDS, || {
        volume.sql(UPDATE);
        let moved = replace(&format!("volume move {name} n1"));
        replace(&format!("volume move {name} n0"));
        [moved, replace(&format!("service update -d --force {name}"))]
    });
    report.add_time(
        "move of 100 MB, beyond a restart",
        moved.saturating_sub(restarted),
        None,
        Budget::AtMost(3000.0),
    );
    report.add_time("that restart", restarted, None, Budget::None);
}

/// The file is evicted all the time, like one that is larger than the page cache.
fn slow_disk(pair: &mut Pair, report: &mut Report) {
    let volume = pair.volume("slow");
    write_noise(&volume.dir.join("file"), 60_000_000);
    volume.replicate("1h");
    volume.mount();
    pair.cluster[0].throttle_disk_reads(CARD_BYTES_PER_SECOND);
    let file = File::open(volume.dir.join("file")).unwrap();
    let evict = || fadvise(&file, 0, None, Advice::DontNeed).unwrap();
    let pause = repeat_during(Duration::from_millis(500), evict, || {
        volume.busy_pause(1, evict)
    });
    report.add_time(
        "pause per MB: a disk of 20 MB/s",
        volume.per_megabyte(pause),
        None,
        Budget::None,
    );
    pair.cluster[0].throttle_disk(None);
}

fn many_files(pair: &Pair, report: &mut Report) {
    let volume = pair.volume("files");
    for dir in (0..100).map(|it| volume.dir.join(it.to_string())) {
        fs::create_dir(&dir).unwrap();
        (0..1000).for_each(|it| write_noise(&dir.join(it.to_string()), 1000));
    }
    first_copy(std::slice::from_ref(&volume), "100,000 files", report);
    volume.mount();
    let pause = volume.busy_pause(ROUNDS, || write_noise(&volume.dir.join("file"), 1000));
    report.add_time(
        "pause: 100,000 files, one changing",
        pause,
        None,
        Budget::None,
    );
}

fn reflinks(report: &mut Report) {
    let mut pair = Pair::start();
    let node = &mut pair.cluster[0];
    node.stop_agent();
    let script = r#"truncate -s 1G "$0"; mkfs.xfs -q -m reflink=1 "$0"; mkdir -p "$1"; mount -o loop "$0" "$1""#;
    let paths = [node.dir().join("xfs.img"), node.data_dir().join("volumes")];
    run(Command::new("sh").args(["-ec", script]).args(paths)).ok();
    node.start_agent();
    // Once a task runs on it, the leader has heard from the new agent.
    pair.skep("service create -d --name first --constraint node.hostname==n0 busybox sleep 1d");
    pair.cluster.wait_for_tasks(0, "first", 1, &[]);
    let volume = pair.volume("xfs");
    volume.sql(CREATE);
    volume.replicate("1h");
    volume.mount();
    let pause = volume.busy_pause(ROUNDS, || volume.sql(UPDATE));
    report.add_time(
        "pause: 1,000 rows, still changing, XFS",
        pause,
        None,
        Budget::None,
    );
    report.add_time(
        "pause per MB: XFS",
        volume.per_megabyte(pause),
        None,
        Budget::None,
    );
}

/// `n0` has the primaries. `n1` has the replicas, and rsync's daemon.
struct Pair {
    _daemon: Background,
    cluster: Cluster,
    api: ApiClient,
}

/// Sizes are in MB.
struct Cost {
    time: Duration,
    /// In both directions.
    sent: f64,
    /// By each node.
    written: [f64; 2],
}

impl Pair {
    fn start() -> Self {
        let cluster = Cluster::start_on_disks(2, DISK_MEGABYTES);
        cluster.load("busybox");
        let node = &cluster[1];
        let config = node.dir().join("rsyncd.conf");
        let copies = node.data_dir().join("rsync");
        fs::create_dir(&copies).unwrap();
        let settings = "reverse lookup = no\n[copies]\nuid = 0\ngid = 0\nread only = no";
        fs::write(
            &config,
            format!("{settings}\npath = {}\n", copies.display()),
        )
        .unwrap();
        let daemon = node.spawn(&[
            "rsync",
            "--daemon",
            "--no-detach",
            "--config",
            config.to_str().unwrap(),
        ]);
        let list = ["rsync", &format!("{}::", node.address())];
        until("rsync listens", || {
            (cluster[0].run(&list).code == 0).then_some(())
        });
        Self {
            _daemon: daemon,
            api: ApiClient::new(cluster[0].socket()),
            cluster,
        }
    }

    fn skep(&self, line: &str) {
        let mut command = self.cluster[0].client_command(skep_tests::Client::Skep);
        run_with_timeout(TIMEOUT, command.args(line.split(' '))).ok();
    }

    /// Creates a local volume.
    fn volume(&self, name: &'static str) -> Volume<'_> {
        self.skep(&format!("volume create {name}"));
        let dir = self.cluster[0]
            .data_dir()
            .join(format!("volumes/{name}/_data"));
        Volume {
            pair: self,
            name,
            dir,
        }
    }

    fn cost(&self, work: impl FnOnce()) -> Cost {
        let nodes = [&self.cluster[0], &self.cluster[1]];
        let sent = || nodes.map(Node::sent_bytes).iter().sum::<u64>();
        let written = || {
            // A replica applies a round after it has acknowledged it.
            sleep(Duration::from_millis(500));
            nodes.into_iter().for_each(flush);
            nodes.map(Node::disk_written_bytes)
        };
        let before = written();
        let sent_before = sent();
        let began = Instant::now();
        work();
        let time = began.elapsed();
        let sent = sent() - sent_before;
        let after = written();
        Cost {
            time,
            sent: sent as f64 / 1e6,
            written: [0, 1].map(|it| (after[it] - before[it]) as f64 / 1e6),
        }
    }
}

struct Volume<'a> {
    pair: &'a Pair,
    name: &'static str,
    dir: PathBuf,
}

impl Volume<'_> {
    fn sql(&self, statements: &str) {
        run(Command::new("sqlite3")
            .arg(self.dir.join("file"))
            .arg(statements))
        .ok();
    }

    /// Adopts the volume, and waits for its first copy.
    fn replicate(&self, interval: &str) {
        self.replicate_with(&format!("-o interval={interval}"));
    }

    fn replicate_with(&self, options: &str) {
        self.pair.skep(&format!(
            "volume create -d replicated {options} -o max-pause=60s {}",
            self.name
        ));
        self.pair.api.wait_until("the first copy is complete", |_| {
            sleep(Duration::from_millis(15));
            self.replica()["State"] == "Ready"
        });
    }

    /// Starts a task, so that there is something to freeze.
    fn mount(&self) {
        let Self { pair, name, .. } = *self;
        let create = format!(
            "service create -d --name {name} --stop-signal KILL --mount src={name},dst=/v busybox sh -c"
        );
        pair.cluster[0]
            .skep(&create.split(' ').chain([WRITER]).collect::<Vec<_>>())
            .ok();
        pair.cluster.wait_for_tasks(0, name, 1, &[1]);
    }

    fn sync(&self) {
        self.pair.skep(&format!("volume sync {}", self.name));
    }

    fn rsync(&self, flags: &[&str]) {
        let cluster = &self.pair.cluster;
        let from = format!("{}/", self.dir.display());
        let to = format!("{}::copies/{}", cluster[1].address(), self.name);
        cluster[0]
            .run(&[&["rsync", "-a"], flags, &[&from, &to]].concat())
            .ok();
        flush(&cluster[1]);
    }

    fn replica(&self) -> serde_json::Value {
        let path = format!("/skep/v1/replicated-volumes?name={}", self.name);
        self.pair.api.call("GET", &path, None)["Volumes"][0]["Copies"][1].clone()
    }

    fn total(&self, field: &str) -> u64 {
        self.replica()[field]
            .as_u64()
            .expect("the volume has a replica")
    }

    /// Returns the median pause of rounds that follow `change`, while the task keeps writing.
    fn busy_pause(&self, rounds: usize, change: impl Fn()) -> Duration {
        fs::write(self.dir.join("busy"), "").unwrap();
        sleep(Duration::from_millis(500));
        let pauses: Vec<_> = (0..rounds)
            .map(|_| {
                let before = self.total("Pauses");
                change();
                self.sync();
                until("the pause is reported", || {
                    (self.total("Pauses") > before).then_some(())
                });
                Duration::from_millis(self.total("LastPauseMs"))
            })
            .collect();
        fs::remove_file(self.dir.join("busy")).unwrap();
        median(pauses)
    }

    fn per_megabyte(&self, time: Duration) -> Duration {
        time.div_f64(self.dir.join("file").metadata().unwrap().len() as f64 / 1e6)
    }
}

fn flush(node: &Node) {
    syncfs(File::open(node.data_dir()).unwrap()).unwrap();
}

fn write_noise(path: &Path, bytes: u64) {
    let mut noise = File::open("/dev/urandom").unwrap().take(bytes);
    std::io::copy(&mut noise, &mut File::create(path).unwrap()).unwrap();
}

/// Returns a process's anonymous memory in MiB, or 0 if it has ended. This walks no page tables.
fn anonymous(process: &Path) -> f64 {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let mut words = status.split_whitespace().skip_while(|it| *it != "RssAnon:");
    words
        .nth(1)
        .map_or(0.0, |it| it.parse::<f64>().unwrap() / 1024.0)
}

/// Calls `tick` at each `interval` for as long as `work` runs.
fn repeat_during<T>(
    interval: Duration,
    mut tick: impl FnMut() + Send,
    work: impl FnOnce() -> T,
) -> T {
    std::thread::scope(|scope| {
        let (_running, ended) = channel::<()>();
        scope.spawn(move || {
            while ended.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                tick();
            }
        });
        work()
    })
}
