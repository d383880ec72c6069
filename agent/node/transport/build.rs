//! Embeds the build time, as a lower bound for the current time on a node whose clock reads 1970.

use std::time::{SystemTime, UNIX_EPOCH};

fn main() {
    // Reproducible builds set the time. Otherwise it is taken once per build directory, which is
    // precise enough for a lower bound.
    println!("cargo:rerun-if-env-changed=SOURCE_DATE_EPOCH");
    let epoch = std::env::var("SOURCE_DATE_EPOCH").ok();
    let seconds = epoch.and_then(|text| text.parse().ok()).unwrap_or_else(|| {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        now.map_or(0, |since| since.as_secs())
    });
    println!("cargo:rustc-env=SKEP_BUILD_TIME={seconds}");
}
