//! Measures the restore points of a 100 MB SQLite file in which 1,000 rows change between points.
//!
//! A forced update of the volume's service makes each point but the first.

use super::{CREATE, Pair, REST, ROUNDS, UPDATE, Volume};
use crate::report::{Budget, Report, medians};
use skep_tests::{run, until};
use std::fs;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The most that a replica should write in a round whose replaced blocks a point keeps.
pub(super) const ROUND_MEGABYTES_MAX: f64 = 16.0;
const POINTS: usize = 24;
const BLOCK_BYTES: usize = 4096;

/// One round after a change of 1,000 rows. Sizes are in MB.
struct Round {
    /// The blocks of the file that differ from before.
    changed: f64,
    /// By the count of the replica's device.
    written: f64,
    /// By skep's own count, from which it derives `WRITES/DAY`.
    reported: f64,
}

pub(super) fn measure(report: &mut Report) {
    let pair = Pair::start();
    let plain = database(&pair, "plain", "-o interval=1h -o keep=0");
    let rounds: Vec<_> = (0..ROUNDS).map(|_| change_rows(&plain)).collect();
    report_writes(report, "keep=0", &rounds, 12.0);

    let volume = database(&pair, "points", "-o interval=1h");
    let oldest_content = content(&volume);
    let mut rounds = vec![change_rows(&volume)];
    while rounds.len() < POINTS {
        release(&volume);
        rounds.push(change_rows(&volume));
    }
    let names = point_names(&volume);
    assert_eq!(names.len(), POINTS, "{names:?}");
    report_writes(report, "after a point", &rounds, ROUND_MEGABYTES_MAX);
    report.add_row(
        "24 points on disk, beside the changed blocks",
        "MB",
        megabytes_of_points(&volume),
        Some(rounds.iter().map(|round| round.changed).sum()),
        Budget::AtMostTimesPeer(1.5),
    );
    restore(&volume, &names[0], &oldest_content, report);
}

/// Creates a replicated SQLite file that a task mounts.
fn database<'a>(pair: &'a Pair, name: &'static str, options: &str) -> Volume<'a> {
    let volume = pair.volume(name);
    volume.sql(CREATE);
    sleep(REST);
    volume.replicate_with(options);
    volume.mount();
    volume
}

fn content(volume: &Volume<'_>) -> Vec<u8> {
    fs::read(volume.dir.join("file")).unwrap()
}

fn change_rows(volume: &Volume<'_>) -> Round {
    let old = content(volume);
    volume.sql(UPDATE);
    let new = content(volume);
    let blocks = old.chunks(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES));
    let changed_blocks = blocks.filter(|(old, new)| old != new).count();
    let reported_before = volume.total("WrittenBytes");
    let cost = volume.pair.cost(|| volume.sync());
    let reported = until("the primary reports the round", || {
        let bytes = volume.total("WrittenBytes") - reported_before;
        (bytes > 0).then_some(bytes)
    });
    Round {
        changed: (changed_blocks * BLOCK_BYTES) as f64 / 1e6,
        written: cost.written[1],
        reported: reported as f64 / 1e6,
    }
}

/// Reports the means of the rounds.
fn report_writes(report: &mut Report, case: &str, rounds: &[Round], megabytes_max: f64) {
    let mean = |size: fn(&Round) -> f64| rounds.iter().map(size).sum::<f64>() / rounds.len() as f64;
    let written = mean(|round| round.written);
    report.add_row(
        &format!("1,000 rows, {case}: replica writes"),
        "MB",
        written,
        None,
        Budget::AtMost(megabytes_max),
    );
    report.add_row(
        &format!("1,000 rows, {case}: skep's count, beside the device's"),
        "MB",
        mean(|round| round.reported),
        Some(written),
        Budget::None,
    );
}

/// Returns the names, oldest first.
fn point_names(volume: &Volume<'_>) -> Vec<String> {
    let listed = volume.pair.cluster[0].skep(&["volume", "points", "-q", volume.name]);
    listed.ok().lines().map(str::to_owned).collect()
}

/// Counts allocated blocks, because a point's files are sparse.
fn megabytes_of_points(volume: &Volume<'_>) -> f64 {
    let dir = volume.pair.cluster[1].data_dir().join(format!(
        "volumes/.replication/replicas/{}/points",
        volume.name
    ));
    let usage = run(Command::new("du").args(["-s", "-B1"]).arg(dir));
    let bytes = usage.ok().split('\t').next().unwrap().parse::<f64>();
    bytes.unwrap() / 1e6
}

/// Returns the time from the start of `replace` until a new task of the volume's service runs.
fn time_until_new_task(volume: &Volume<'_>, replace: impl FnOnce()) -> Duration {
    let api = &volume.pair.api;
    let old = api.running_containers(volume.name);
    let began = Instant::now();
    replace();
    api.wait_until("a new task runs", |api| {
        let running = api.running_containers(volume.name);
        running.iter().any(|container| !old.contains(container))
    });
    began.elapsed()
}

/// The new task starts only when the replica has made the point.
fn release(volume: &Volume<'_>) {
    let command = format!("service update -d --force {}", volume.name);
    time_until_new_task(volume, || volume.pair.skep(&command));
}

/// Compares a restore with scaling to 0 and back, which unlike a forced update makes no point.
fn restore(volume: &Volume<'_>, point: &str, expected: &[u8], report: &mut Report) {
    let Volume { pair, name, .. } = *volume;
    let [restored, restarted] = medians(ROUNDS, || {
        let restarted = time_until_new_task(volume, || {
            pair.skep(&format!("service scale -d {name}=0"));
            pair.api.wait_until("the task stops", |api| {
                let containers = api.call("GET", "/v1.41/containers/json", None);
                !containers.to_string().contains(&format!("\"/{name}.1."))
            });
            pair.skep(&format!("service scale -d {name}=1"));
        });
        let restored = time_until_new_task(volume, || {
            pair.skep(&format!("volume restore --force {name} {point}"));
        });
        assert!(content(volume) == expected, "the restored file differs");
        volume.sql(UPDATE);
        volume.sync();
        [restored, restarted]
    });
    report.add_time(
        "restore of the oldest point, beyond a stop and start",
        restored.saturating_sub(restarted),
        None,
        Budget::AtMost(3000.0),
    );
    report.add_time("that stop and start", restarted, None, Budget::None);
}
