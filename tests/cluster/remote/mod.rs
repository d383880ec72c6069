//! Tests of a swarm that is run from a laptop, with access keys.

mod chosen_node;
mod finding;
mod keys;
mod roles;
mod short_way;
mod status;
mod streams;

use skep_tests::{Background, Cluster, Laptop, run, until};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    until(what, || is_so().then_some(()));
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

/// Returns the number of the manager that serves this key.
fn serving(cluster: &Cluster, laptop: &Laptop, key: &str) -> usize {
    let name = laptop.skep(key, "info --format {{.Name}}");
    cluster.number_of(name.ok()).unwrap()
}

/// Returns a laptop with these keys that reaches only the manager `via`.
fn laptop_at(cluster: &Cluster, via: usize, roles: &[&str]) -> Laptop {
    let laptop = Laptop::new(cluster[0].lan());
    for other in cluster.running().filter(|it| *it != via) {
        laptop.node.drop_packets_from(&cluster[other]);
    }
    for role in roles {
        laptop.add_key(&cluster[via], role);
        wait("the manager knows the key", || {
            laptop.skep(role, "version").code == 0
        });
    }
    laptop
}
