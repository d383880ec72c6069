//! Measures the size of the binaries that a node must store.

use crate::report::{Budget, Report};
use std::fs;

/// The equivalent binaries of Debian's Docker packages.
const DOCKER_BINARIES: [&str; 5] = [
    "usr/sbin/dockerd",
    "usr/bin/containerd",
    "usr/bin/containerd-shim-runc-v2",
    "usr/bin/docker",
    "usr/bin/runc",
];

pub(crate) fn measure(report: &mut Report) {
    let mb =
        |path: &std::path::Path| fs::metadata(path).expect("the program exists").len() as f64 / 1e6;
    let peer: f64 = DOCKER_BINARIES
        .iter()
        .map(|path| mb(&skep_tests::docker_root().join(path)))
        .sum();
    for target in ["aarch64", "armv7", "x86_64"] {
        let path = skep_tests::target().join(format!("dist/skep-{target}"));
        if !path.exists() {
            eprintln!("{} is missing: run cross/build {target}", path.display());
            continue;
        }
        let budget = if target == "aarch64" {
            Budget::AtMost(17.0)
        } else {
            Budget::None
        };
        report.add_row(
            &format!("static binary, {target}"),
            "MB",
            mb(&path),
            Some(peer),
            budget,
        );
    }
}
