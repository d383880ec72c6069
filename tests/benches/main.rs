//! Benchmarks of skep's speed and resource use. Each result is shown with its budget and, where
//! applicable, with the result of a peer (dockerd, runc, crun) from the same run.
//!
//! Run them with `tests/bench [GROUP...]`. No timing is asserted, because timings on two shared
//! cores are too noisy. Judge the results by their ratios.

mod api;
mod catalog;
mod cluster;
mod disk_writes;
mod fleet;
mod full_size;
mod gossip;
mod growth;
mod images;
mod memory;
mod network;
mod plan;
mod report;
mod scale;
mod service;
mod sizes;
mod start;

use report::Report;

/// A named group of measurements that share their setup.
type Group = (&'static str, fn(&mut Report));

const GROUPS: [Group; 15] = [
    ("sizes", sizes::measure),
    ("start", start::measure),
    ("service", service::measure),
    ("memory", memory::measure),
    ("flash", disk_writes::measure),
    ("plan", plan::measure),
    ("scale", scale::measure),
    ("gossip", gossip::measure),
    ("cluster", cluster::measure),
    ("catalog", catalog::measure),
    ("fleet", fleet::measure),
    ("network", network::measure),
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
    let mut report = Report::default();
    for (name, measure) in GROUPS {
        if requested.is_empty() || requested.iter().any(|one| one == name) {
            eprintln!("== {name}");
            measure(&mut report);
        }
    }
    report.print();
}
