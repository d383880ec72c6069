//! Reads and changes the system under the agent. NetworkManager, apt, dpkg and systemd do the work.
//! [`skep_model::os`] defines an OS release.
//!
//! | module | does |
//! |---|---|
//! | `update` | takes this board through an OS release, also across a power cut |
//! | `network_trial` | tries profiles in memory, and stores or undoes them |
//! | `packages` | chooses and checks the packages, and changes nothing |
//! | `installation` | installs them in a unit of systemd |
//! | `config_txt` | writes skep's block in the firmware's settings |
//! | `reach` | observes what the board reaches, before and after a change |
//! | `watch` | moves a board that reaches nobody to another profile, and back |
//! | `wifi` | keeps a copy of the Wi-Fi profile that works |
//! | `repair` | takes profiles from the card or a stick |
//! | `profiles`, `survey`, `nmcli`, `gateway`, `arp`, `wire` | what those know of the network |
//! | `inventory` | describes the system |
//! | `shell` | runs an admin's shell |
//!
//! All functions block. The caller must have checked that its agent is the machine's own, except for
//! `inventory`. Errors are sentences for the owner.

mod arp;
mod config_txt;
mod gateway;
mod installation;
mod inventory;
mod network_trial;
mod nmcli;
mod packages;
mod profiles;
mod program;
mod reach;
pub mod repair;
mod route_order;
pub mod shell;
mod survey;
mod update;
pub mod watch;
mod wifi;
mod wire;

pub use network_trial::Proof;
pub use update::{Agent, Updater};

use std::path::{Path, PathBuf};

/// Returns the directory of this crate's files.
pub fn dir_in(data_dir: &Path) -> PathBuf {
    data_dir.join("os")
}

/// Replaces a file that only root may read, so that a power cut leaves the old or the new one.
fn write_synced(path: &Path, bytes: &[u8]) -> Result<(), String> {
    use skep_base::{disk, files};
    if let Some(dir) = path.parent().filter(|dir| !dir.exists()) {
        files::create_private_dir(dir)
            .and_then(|()| files::sync_dir(dir.parent().unwrap_or(dir)))
            .map_err(failed("create", dir))?;
    }
    disk::write(path, bytes, disk::Durability::Synced).map_err(|error| error.message)
}

fn failed<'a>(action: &'a str, path: &'a Path) -> impl Fn(std::io::Error) -> String + 'a {
    move |error| skep_base::disk::io_error(action, path, &error).message
}

/// Returns the paths in a directory in the order of their names, or none if it cannot be read.
fn paths_in(dir: impl AsRef<Path>) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<_> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

fn name_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}
