//! Shows the live resource usage of containers.

use skep_base::mutex::lock;
use std::io::{self, BufRead, BufReader, Read};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use skep_types::container::ContainerStats;

use skep_client::Client;
use skep_client::routes::containers::ListOptions;
use skep_client::wait::Wait;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::format::{Listing, Row, short_id};
use skep_console::term;
use skep_console::units;
use skep_templates::json::Value;

pub(crate) struct StatsOptions {
    /// Empty for the containers that the daemon lists.
    pub(crate) names: Vec<String>,
    /// That list includes stopped containers.
    pub(crate) all: bool,
    pub(crate) format: String,
    pub(crate) once: bool,
    pub(crate) truncate: bool,
}

const LISTING: Listing = Listing {
    row_type: "container.statsContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.CPUPerc}}\\t{{.MemUsage}}\\t{{.MemPerc}}\\t{{.NetIO}}\\t{{.BlockIO}}\\t{{.PIDs}}",
    quiet: "{{.ID}}",
    headers: &[
        ("Container", "CONTAINER"),
        ("Name", "NAME"),
        ("ID", "CONTAINER ID"),
        ("CPUPerc", "CPU %"),
        ("MemUsage", "MEM USAGE / LIMIT"),
        ("MemPerc", "MEM %"),
        ("NetIO", "NET I/O"),
        ("BlockIO", "BLOCK I/O"),
        ("PIDs", "PIDS"),
    ],
};

/// Screen refresh interval.
const REDRAW_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum size of a sample. Longer ones are ignored.
const SAMPLE_BYTES_MAX: u64 = 1024 * 1024;
/// Maximum containers watched at once. Each takes a connection and a thread.
const WATCHED_MAX: usize = 512;

/// A watched container and its latest sample.
#[derive(Clone)]
struct WatchedContainer {
    /// The name or ID as requested.
    name: String,
    latest: Arc<Mutex<SampleState>>,
}

#[derive(Default)]
struct SampleState {
    sample: Option<ContainerStats>,
    /// No more samples will arrive.
    has_ended: bool,
    /// Why the request for samples failed.
    error: Option<String>,
}

pub(crate) fn run(client: &Client, options: &StatsOptions) -> CliResult {
    let once = options.once;
    let format = LISTING.resolve_format(&options.format, false);
    let truncate = options.truncate;
    let mut watched: Vec<WatchedContainer> = Vec::new();
    for name in names(client, options)? {
        watched.push(watch(client, name, once));
    }
    if once {
        return print_once(&format, &watched, truncate, !options.names.is_empty());
    }
    loop {
        std::thread::sleep(REDRAW_INTERVAL);
        if options.names.is_empty() {
            update_watched(client, options, &mut watched)?;
        } else if let Some(failed) = all_failed(&watched) {
            return Err(Exit::failure(failed));
        }
        let rows: Vec<Value> = watched.iter().map(|w| row(w, truncate)).collect();
        let text = LISTING.render(&format, &rows)?;
        // Overwrite the previous screen instead of clearing it, to avoid flicker.
        let screen = if term::stdout_is_terminal() {
            format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n"))
        } else {
            text
        };
        exit::print(&screen)?;
    }
}

/// Returns the containers named on the command line, or else those that the daemon lists.
fn names(client: &Client, options: &StatsOptions) -> CliResult<Vec<String>> {
    if !options.names.is_empty() {
        return Ok(options.names.clone());
    }
    let listed = client.containers(&ListOptions {
        all: options.all,
        ..ListOptions::default()
    })?;
    Ok(listed
        .iter()
        .take(WATCHED_MAX)
        .map(|c| short_id(&c.id))
        .collect())
}

/// Updates the watch list as containers appear and disappear.
fn update_watched(
    client: &Client,
    options: &StatsOptions,
    watched: &mut Vec<WatchedContainer>,
) -> CliResult {
    let current = names(client, options)?;
    watched.retain(|w| current.contains(&w.name));
    for name in current {
        if !watched.iter().any(|w| w.name == name) {
            watched.push(watch(client, name, false));
        }
    }
    Ok(())
}

fn watch(client: &Client, name: String, once: bool) -> WatchedContainer {
    let latest = Arc::new(Mutex::new(SampleState::default()));
    let watched = WatchedContainer { name, latest };
    let host = client.host().clone();
    let container = watched.clone();
    std::thread::spawn(move || {
        let response = Client::new(host).container_stats(&container.name, !once);
        let error = match response {
            Ok(samples) => read_samples(samples, &container.latest)
                .err()
                .map(|error| format!("stats of {}: {error}", container.name)),
            Err(error) => Some(error.to_string()),
        };
        let mut latest = lock(&container.latest);
        latest.has_ended = true;
        latest.error = error;
        // The last sample of a stream must not pass for a live one.
        if !once {
            latest.sample = None;
        }
    });
    watched
}

/// Stores each sample in `latest` until the stream ends.
fn read_samples(samples: impl Read, latest: &Mutex<SampleState>) -> io::Result<()> {
    let mut lines = BufReader::new(samples);
    loop {
        let mut line = Vec::new();
        let read = lines
            .by_ref()
            .take(SAMPLE_BYTES_MAX)
            .read_until(b'\n', &mut line)?;
        if read == 0 {
            return Ok(());
        }
        if let Ok(Some(sample)) = skep_client::decode(&String::from_utf8_lossy(&line)) {
            lock(latest).sample = Some(sample);
        }
    }
}

/// Returns the errors of the requests that have failed.
fn failures(watched: &[WatchedContainer]) -> Vec<String> {
    let errors = watched.iter().filter_map(|w| lock(&w.latest).error.clone());
    errors.collect()
}

/// Returns the combined error once every watched container has failed.
fn all_failed(watched: &[WatchedContainer]) -> Option<String> {
    let failures = failures(watched);
    (failures.len() == watched.len() && !failures.is_empty()).then(|| failures.join("\n"))
}

/// Poll interval and limit for `--no-stream`. The daemon takes a second or two per sample.
const ONCE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ONCE_TIMEOUT: Duration = Duration::from_secs(30);

fn print_once(
    format: &str,
    watched: &[WatchedContainer],
    truncate: bool,
    named: bool,
) -> CliResult {
    let has_ended = |container: &WatchedContainer| lock(&container.latest).has_ended;
    let wait = Wait::every(ONCE_POLL_INTERVAL).timeout(ONCE_TIMEOUT);
    // A container whose sample is late gets a blank row.
    let _ = wait.until(|_| Ok(watched.iter().all(has_ended).then_some(())))?;
    let failures = failures(watched);
    if named && !failures.is_empty() {
        return Exit::from_failures(failures);
    }
    let rows: Vec<Value> = watched.iter().map(|w| row(w, truncate)).collect();
    LISTING.print(format, &rows)
}

fn row(watched: &WatchedContainer, truncate: bool) -> Value {
    let latest = lock(&watched.latest);
    let Some(sample) = &latest.sample else {
        return blank_row(&watched.name);
    };
    let memory = memory_used(sample);
    let limit = sample.memory_stats.limit as f64;
    let percent = if limit > 0.0 {
        memory / limit * 100.0
    } else {
        0.0
    };
    let received = sample.networks.values().map(|n| n.rx_bytes as f64).sum();
    let sent = sample.networks.values().map(|n| n.tx_bytes as f64).sum();
    let pair = |a: f64, b: f64| format!("{} / {}", units::short_size(a), units::short_size(b));
    let (read, written) = block_io(sample);
    Row::new()
        .with("Container", watched.name.as_str())
        .with("Name", sample.name.trim_start_matches('/'))
        .id(&sample.id, truncate)
        .with("CPUPerc", format!("{:.2}%", cpu_percent(sample)))
        .with(
            "MemUsage",
            format!(
                "{} / {}",
                units::binary_size(memory),
                units::binary_size(limit)
            ),
        )
        .with("MemPerc", format!("{percent:.2}%"))
        .with("NetIO", pair(received, sent))
        .with("BlockIO", pair(read, written))
        .with("PIDs", sample.pids_stats.current.to_string())
        .build()
}

/// Returns the row for a container without a sample yet.
fn blank_row(name: &str) -> Value {
    Row::new()
        .with("Container", name)
        .with("Name", "--")
        .with("ID", "--")
        .with("CPUPerc", "--")
        .with("MemUsage", "-- / --")
        .with("MemPerc", "--")
        .with("NetIO", "--")
        .with("BlockIO", "--")
        .with("PIDs", "--")
        .build()
}

/// Returns the memory usage without reclaimable page cache.
pub(crate) fn memory_used(sample: &ContainerStats) -> f64 {
    let memory = &sample.memory_stats;
    // cgroup v1 has the first, v2 the second.
    let cache = ["total_inactive_file", "inactive_file"]
        .into_iter()
        .filter_map(|name| memory.stats.get(name).copied())
        .find(|cache| *cache < memory.usage);
    (memory.usage - cache.unwrap_or(0)) as f64
}

/// Returns the CPU usage since the previous sample, as a percentage of one CPU.
pub(crate) fn cpu_percent(sample: &ContainerStats) -> f64 {
    let now = &sample.cpu_stats;
    let before = &sample.precpu_stats;
    let used = now.cpu_usage.total_usage as f64 - before.cpu_usage.total_usage as f64;
    let system = now.system_cpu_usage as f64 - before.system_cpu_usage as f64;
    let cpus = match now.online_cpus {
        0 => now.cpu_usage.percpu_usage.len() as f64,
        online => f64::from(online),
    };
    if system > 0.0 && used > 0.0 {
        used / system * cpus * 100.0
    } else {
        0.0
    }
}

/// Returns the bytes read from and written to block devices.
fn block_io(sample: &ContainerStats) -> (f64, f64) {
    let mut read = 0.0;
    let mut written = 0.0;
    for entry in &sample.blkio_stats.io_service_bytes_recursive {
        match entry.op.bytes().next() {
            Some(b'r' | b'R') => read += entry.value as f64,
            Some(b'w' | b'W') => written += entry.value as f64,
            _ => {}
        }
    }
    (read, written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn computes_cpu_memory_and_block_io_from_a_sample() {
        let sample: ContainerStats = skep_client::decode(
            r#"{"cpu_stats":{"cpu_usage":{"total_usage":300},"system_cpu_usage":2000,"online_cpus":2},"precpu_stats":{"cpu_usage":{"total_usage":100},"system_cpu_usage":1000},"memory_stats":{"usage":100,"stats":{"inactive_file":40}},"blkio_stats":{"io_service_bytes_recursive":[{"op":"Read","value":5},{"op":"write","value":7}]}}"#,
        )
        .unwrap();
        assert!((cpu_percent(&sample) - 40.0).abs() < 1e-9);
        assert!((memory_used(&sample) - 60.0).abs() < 1e-9);
        assert_eq!(block_io(&sample), (5.0, 7.0));
    }
}
