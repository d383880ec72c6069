//! `stats`: shows the live resource usage of containers.

use std::io::{BufRead, BufReader, Read};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper::Method;

use super::target::path;
use crate::args::command::Invocation;
use crate::client::{Client, Query, RequestBody};
use crate::json::Value;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::format::{Listing, Row, short_id};
use crate::output::units;
use crate::term;

pub(super) const FLAGS: &str = "\
a all bool Show stopped containers too
. format string Format output using a template, table TEMPLATE, or json
. no-stream bool Print once
. no-trunc bool Do not truncate output";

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
    sample: Option<Value>,
    error: Option<String>,
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let once = flags.bool("no-stream");
    let format = LISTING.resolve_format(flags.str("format"), false);
    let truncate = !flags.bool("no-trunc");
    let mut watched: Vec<WatchedContainer> = Vec::new();
    for name in names(inv)? {
        watched.push(watch(inv, name, once));
    }
    if once {
        return print_once(&format, &watched, truncate, !inv.operands.is_empty());
    }
    loop {
        std::thread::sleep(REDRAW_INTERVAL);
        if inv.operands.is_empty() {
            update_watched(inv, &mut watched)?;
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
fn names(inv: &Invocation) -> CliResult<Vec<String>> {
    if !inv.operands.is_empty() {
        return Ok(inv.operands.clone());
    }
    let query = Query::new().flag("all", inv.flags.bool("all"));
    let listed = inv.client.get(&query.append_to("/containers/json"))?;
    Ok(listed
        .elements()
        .iter()
        .take(WATCHED_MAX)
        .map(|c| short_id(c.text("Id")))
        .collect())
}

/// Updates the watch list as containers appear and disappear.
fn update_watched(inv: &Invocation, watched: &mut Vec<WatchedContainer>) -> CliResult {
    let current = names(inv)?;
    watched.retain(|w| current.contains(&w.name));
    for name in current {
        if !watched.iter().any(|w| w.name == name) {
            watched.push(watch(inv, name, false));
        }
    }
    Ok(())
}

fn lock(latest: &Mutex<SampleState>) -> std::sync::MutexGuard<'_, SampleState> {
    latest.lock().unwrap_or_else(PoisonError::into_inner)
}

fn watch(inv: &Invocation, name: String, once: bool) -> WatchedContainer {
    let latest = Arc::new(Mutex::new(SampleState::default()));
    let watched = WatchedContainer { name, latest };
    let (host, container) = (inv.client.host().clone(), watched.clone());
    std::thread::spawn(move || {
        let query = Query::new().with("stream", if once { "0" } else { "1" });
        let url = path(&container.name, &query.append_to("/stats"));
        let failed = match Client::new(host).request(Method::GET, &url, RequestBody::Empty) {
            Err(fault) => fault.to_string(),
            Ok(response) => {
                let mut lines = BufReader::new(response);
                loop {
                    let mut line = Vec::new();
                    match lines
                        .by_ref()
                        .take(SAMPLE_BYTES_MAX)
                        .read_until(b'\n', &mut line)
                    {
                        Ok(0) | Err(_) => break "no more samples".to_owned(),
                        Ok(_) => {
                            if let Ok(sample) = Value::parse(&line) {
                                lock(&container.latest).sample = Some(sample);
                            }
                        }
                    }
                }
            }
        };
        let mut latest = lock(&container.latest);
        latest.error = Some(failed);
    });
    watched
}

/// Returns the combined error once every watched container has failed.
fn all_failed(watched: &[WatchedContainer]) -> Option<String> {
    let failures: Vec<String> = watched
        .iter()
        .filter_map(|w| lock(&w.latest).error.clone())
        .filter(|f| f != "no more samples")
        .collect();
    (failures.len() == watched.len() && !failures.is_empty()).then(|| failures.join("\n"))
}

/// Poll interval and limit for `--no-stream`. The daemon takes a second or two per sample.
const ONCE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const ONCE_POLLS_MAX: u32 = 600;

fn print_once(
    format: &str,
    watched: &[WatchedContainer],
    truncate: bool,
    named: bool,
) -> CliResult {
    for _ in 0..ONCE_POLLS_MAX {
        if watched.iter().all(|w| lock(&w.latest).error.is_some()) {
            break;
        }
        std::thread::sleep(ONCE_POLL_INTERVAL);
    }
    let failures: Vec<String> = watched
        .iter()
        .filter_map(|w| lock(&w.latest).error.clone())
        .filter(|f| named && f != "no more samples")
        .collect();
    if !failures.is_empty() {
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
    let id = sample.text("id");
    let (memory, limit) = (memory_used(sample), sample.float("memory_stats.limit"));
    let percent = if limit > 0.0 {
        memory / limit * 100.0
    } else {
        0.0
    };
    let sum = |field: &str| {
        sample
            .entries("networks")
            .iter()
            .map(|(_, n)| n.float(field))
            .sum::<f64>()
    };
    let pair = |a: f64, b: f64| format!("{} / {}", units::short_size(a), units::short_size(b));
    let (read, written) = block_io(sample);
    Row::new()
        .with("Container", watched.name.as_str())
        .with("Name", sample.text("name").trim_start_matches('/'))
        .id(id, truncate)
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
        .with("NetIO", pair(sum("rx_bytes"), sum("tx_bytes")))
        .with("BlockIO", pair(read, written))
        .with("PIDs", sample.int("pids_stats.current").to_string())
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
fn memory_used(sample: &Value) -> f64 {
    let usage = sample.float("memory_stats.usage");
    let stats = sample.at("memory_stats.stats");
    // cgroup v1 has the first, v2 the second.
    for field in ["total_inactive_file", "inactive_file"] {
        if !stats.at(field).is_null() && stats.float(field) < usage {
            return usage - stats.float(field);
        }
    }
    usage
}

/// Returns the CPU usage since the previous sample, as a percentage of one CPU.
fn cpu_percent(sample: &Value) -> f64 {
    let difference = |field: &str| {
        sample.float(&format!("cpu_stats.{field}")) - sample.float(&format!("precpu_stats.{field}"))
    };
    let (used, system) = (
        difference("cpu_usage.total_usage"),
        difference("system_cpu_usage"),
    );
    let mut cpus = sample.float("cpu_stats.online_cpus");
    if cpus == 0.0 {
        cpus = sample.list("cpu_stats.cpu_usage.percpu_usage").len() as f64;
    }
    if system > 0.0 && used > 0.0 {
        used / system * cpus * 100.0
    } else {
        0.0
    }
}

/// Returns the bytes read from and written to block devices.
fn block_io(sample: &Value) -> (f64, f64) {
    let (mut read, mut written) = (0.0, 0.0);
    for entry in sample.list("blkio_stats.io_service_bytes_recursive") {
        match entry.text("op").bytes().next() {
            Some(b'r' | b'R') => read += entry.float("value"),
            Some(b'w' | b'W') => written += entry.float("value"),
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
        let sample = Value::parse(
            br#"{"cpu_stats":{"cpu_usage":{"total_usage":300},"system_cpu_usage":2000,"online_cpus":2},"precpu_stats":{"cpu_usage":{"total_usage":100},"system_cpu_usage":1000},"memory_stats":{"usage":100,"stats":{"inactive_file":40}},"blkio_stats":{"io_service_bytes_recursive":[{"op":"Read","value":5},{"op":"write","value":7}]}}"#,
        )
        .unwrap();
        assert!((cpu_percent(&sample) - 40.0).abs() < 1e-9);
        assert!((memory_used(&sample) - 60.0).abs() < 1e-9);
        assert_eq!(block_io(&sample), (5.0, 7.0));
    }
}
