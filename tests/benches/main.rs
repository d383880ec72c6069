//! Benchmarks of skep's speed and resource use. Each result is shown with its budget and, where
//! applicable, with the result of a peer (dockerd, runc, crun) from the same run.
//!
//! Run them with `tests/bench [GROUP...]`. No timing is asserted, because timings on two shared
//! cores are too noisy. Judge the results by their ratios.

mod address;
mod api;
mod backups;
mod bundle;
mod catalog;
mod client;
mod cluster;
mod compose;
mod disk_writes;
mod fleet;
mod full_size;
mod gossip;
mod growth;
mod images;
mod load;
mod memory;
mod network;
mod nights;
mod nodes;
mod plan;
mod process;
mod report;
mod requests;
mod scale;
mod service;
mod sha;
mod sites;
mod sizes;
mod slow;
mod soak;
mod start;
mod up;
mod volumes;
mod working_set;

use report::Report;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A named group of measurements that share their setup.
type Group = (&'static str, fn(&mut Report));

const GROUPS: [Group; 32] = [
    ("sizes", sizes::measure),
    ("start", start::measure),
    ("service", service::measure),
    ("memory", memory::measure),
    ("cgroup", working_set::measure),
    ("flash", disk_writes::measure),
    ("plan", plan::measure),
    ("scale", scale::measure),
    ("gossip", gossip::measure),
    ("idle", cluster::measure_idle),
    ("cluster", cluster::measure_recovery),
    ("nodes", nodes::measure),
    ("soak", soak::measure),
    ("catalog", catalog::measure),
    ("fleet", fleet::measure),
    ("bundle", bundle::measure),
    ("up", up::measure),
    ("compose", compose::measure),
    ("sites", sites::measure),
    ("network", network::measure),
    ("address", address::measure),
    ("endpoints", network::measure_endpoints),
    ("load", load::measure),
    ("slow", slow::measure),
    ("volumes", volumes::measure),
    ("backups", backups::measure),
    ("nights", nights::measure),
    ("nights-memory", nights::measure_memories),
    ("requests", requests::measure),
    ("images", images::measure),
    ("crowds", full_size::measure),
    ("growth", growth::measure),
];

fn main() {
    // cargo passes `--bench` along.
    let requested: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| !arg.starts_with("--"))
        .collect();
    let is_known = |name: &String| GROUPS.iter().any(|(group, _)| group == name);
    if let Some(unknown) = requested.iter().find(|name| !is_known(name)) {
        let names = GROUPS.map(|(name, _)| name).join(" ");
        eprintln!("tests/bench: unknown group '{unknown}': use one of {names}");
        std::process::exit(2);
    }
    skep_tests::separate_nodes();
    let has_sha = sha::prepare();
    let mut report = Report::default();
    let mut failed = Vec::new();
    for (name, measure) in GROUPS {
        if requested.is_empty() || requested.iter().any(|one| one == name) {
            eprintln!("== {name}");
            let start = std::time::Instant::now();
            // A failed group must not cost the results of the others.
            if catch_unwind(AssertUnwindSafe(|| measure(&mut report))).is_err() {
                failed.push(name);
            }
            eprintln!("== {name} took {} s", start.elapsed().as_secs());
        }
    }
    report.print();
    println!(
        "SHA instructions: {}",
        if has_sha { "used" } else { "not used" }
    );
    if !failed.is_empty() {
        eprintln!("tests/bench: failed groups: {}", failed.join(" "));
        std::process::exit(1);
    }
}
