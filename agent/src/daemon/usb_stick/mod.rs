//! `skep agent --deploy-stick DEVICE`: deploys the bundles on a USB stick through the running
//! agent.
//!
//! udev starts this process for each partition, so the agent needs no timer for sticks, and a stick
//! that hangs cannot block it.
//!
//! Invariants:
//! - Nothing is mounted unless the swarm has a bundle key or the operator has turned sticks on.
//! - The swarm records each deployed bundle, so no stick brings one back. A bundle that failed is
//!   tried again when the stick returns, unless a later one has replaced it.

mod partition;

use super::bundle_watcher::{self as bundles, Client};
use partition::Mounted;
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability, io_error};
use skep_base::error::{Error, Result};
use skep_cli::SwarmSummary;
use skep_control::model::ClusterId;
use skep_provision::flags::{Flags, UsbBundles};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Interval between two queries while the node starts, joins or has no leader.
const QUERY_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of those queries: ten minutes, enough for a fleet to boot after a power cut.
const QUERIES_MAX: u32 = 300;
/// Subdirectory of the run directory on which the stick is mounted.
const MOUNT_POINT: &str = "stick";
/// The file in the run directory that holds the [`Settings`].
const SETTINGS_FILE: &str = "stick.json";
const ALREADY_DEPLOYED: &str =
    "This swarm has deployed this bundle before. To deploy it again, give it a higher number.\n";

/// The running agent's settings. Its flags can come from places that udev's unit does not see.
#[derive(Serialize, Deserialize)]
struct Settings {
    when: UsbBundles,
    client: Option<Client>,
}

enum Decision {
    Deploy(Client, SwarmSummary),
    /// Leave the stick alone, for this reason.
    Ignore(&'static str),
}

/// A bundle on the stick.
struct Candidate {
    path: PathBuf,
    stack: Option<String>,
    /// The first line of its result file.
    heading: String,
    /// Whether the swarm has deployed it, or why that is unknown.
    is_deployed: Result<bool, String>,
}

/// Writes the agent's settings for [`deploy`]. The agent calls this once, before it serves its API.
pub(super) fn publish_settings(flags: &Flags) {
    let settings = Settings {
        when: flags.usb_bundles,
        client: Client::new(flags),
    };
    let path = flags.run_dir.join(SETTINGS_FILE);
    if let Err(error) = disk::write_record(&path, &settings, Durability::Cached) {
        log::warn!("USB sticks will not deploy: {error}");
        // An earlier agent's settings must not apply.
        let _ = std::fs::remove_file(path);
    }
}

/// Deploys the new bundles on the partition `device`. Blocks, and moves the calling thread into a
/// mount namespace of its own.
pub(super) fn deploy(flags: &Flags, device: &Path) -> Result<()> {
    let ignore = |reason: &str| {
        log::info!("ignoring {}: {reason}", device.display());
        Ok(())
    };
    let mount_point = flags.run_dir.join(MOUNT_POINT);
    super::create_dir(&flags.run_dir, super::RUN_MODE)?;
    super::create_dir(&mount_point, super::DATA_MODE)?;
    // One partition at a time: each would find the disk in use by the other.
    let lock = File::open(&mount_point).and_then(|dir| dir.lock().map(|()| dir));
    let _lock = lock.map_err(|e| io_error("lock", &mount_point, &e))?;

    if let Some(reason) = partition::system_use(device)? {
        return ignore(reason);
    }
    let (client, swarm) = match wait_for_decision(&flags.run_dir)? {
        Decision::Deploy(client, swarm) => (client, swarm),
        Decision::Ignore(reason) => return ignore(reason),
    };
    // The wait may have been long.
    if let Some(reason) = partition::system_use(device)? {
        return ignore(reason);
    }
    let stick = Mounted::new(device, &mount_point)?;
    let failures = deploy_all(&client, &swarm, &stick);
    drop(stick);
    log::info!("{} can be removed", device.display());
    match failures {
        0 => Ok(()),
        _ => Err(Error::invalid(format!(
            "{failures} of the bundles on {} failed",
            device.display()
        ))),
    }
}

/// Asks the running agent whether it wants sticks. Fails if that is not known yet.
fn decide(run_dir: &Path) -> Result<Decision> {
    let read = || {
        let settings = disk::read_record::<Settings>(&run_dir.join(SETTINGS_FILE))?;
        settings.ok_or_else(|| Error::unavailable("the agent has not started"))
    };
    let settings = read()?;
    if settings.when == UsbBundles::Off {
        return Ok(Decision::Ignore("the agent has --usb-bundles off"));
    }
    let Some(client) = settings.client else {
        return Ok(Decision::Ignore("the agent has no --host at unix://"));
    };
    let swarm = skep_cli::query_swarm(client.host.trim_start_matches("unix://"));
    let swarm = swarm.map_err(Error::unavailable)?;
    if read()?.when != settings.when {
        return Err(Error::unavailable("the agent has restarted"));
    }
    Ok(match swarm {
        None => Decision::Ignore("this node is not in a swarm"),
        Some(swarm) if swarm.bundle_keys.is_empty() && settings.when != UsbBundles::On => {
            Decision::Ignore(
                "the swarm has no bundle key: set one with `skep swarm update --bundle-key`, or \
                 start the agent with --usb-bundles on",
            )
        }
        Some(swarm) => Decision::Deploy(client, swarm),
    })
}

fn wait_for_decision(run_dir: &Path) -> Result<Decision> {
    let mut queries = 0;
    loop {
        let error = match decide(run_dir) {
            Ok(decision) => return Ok(decision),
            Err(error) => error,
        };
        queries += 1;
        match queries {
            1 => log::info!("waiting for the swarm: {error}"),
            QUERIES_MAX => {
                return Err(Error::unavailable(format!(
                    "the swarm does not answer; plug the stick in again when it does: {error}"
                )));
            }
            _ => {}
        }
        std::thread::sleep(QUERY_INTERVAL);
    }
}

/// Deploys the bundles that are due, and writes their result files. Returns how many failed.
fn deploy_all(client: &Client, swarm: &SwarmSummary, stick: &Mounted) -> usize {
    let files = bundles::list_bundles(stick.path()).into_iter();
    let found: Vec<Candidate> = files
        .map(|file| inspect(client, &swarm.id, file.path))
        .collect();
    let mut failures = 0;
    for (index, bundle) in found.iter().enumerate() {
        let Candidate { path, heading, .. } = bundle;
        let name = path.file_name().unwrap_or_default().display();
        let outcome = match &bundle.is_deployed {
            Ok(true) if bundles::has_done_file(path, heading) => continue,
            Ok(true) => Ok(ALREADY_DEPLOYED.to_owned()),
            Ok(false) if is_superseded(bundle, &found[index + 1..]) => {
                log::info!("skipping the bundle {name}: a later one is deployed");
                continue;
            }
            Ok(false) => client.deploy_signed(path, &swarm.bundle_keys).inspect(|_| {
                client.create_marker(&bundles::marker_for(path, heading));
            }),
            Err(error) => Err(format!(
                "This node cannot deploy to the swarm. Plug the stick into a manager.\n{error}"
            )),
        };
        match &outcome {
            Ok(_) => log::info!("the bundle {name} is deployed"),
            Err(text) => log::error!("the bundle {name}: {}", text.trim()),
        }
        failures += usize::from(outcome.is_err());
        // The other swarms' headings are dropped: in a `.done` file they would hide a failure.
        let written = stick.write(|| bundles::write_result(path, heading, &outcome, |_| false));
        if let Err(error) = written {
            log::warn!("failed to write the result file for {name}: {error}");
        }
    }
    failures
}

fn inspect(client: &Client, swarm: &ClusterId, path: PathBuf) -> Candidate {
    let heading = bundles::heading_for(&path, swarm);
    // `--bundle-dir` leaves only the file.
    let is_deployed = match bundles::has_done_file(&path, &heading) {
        true => Ok(true),
        false => client.has_marker(&bundles::marker_for(&path, &heading)),
    };
    Candidate {
        stack: skep_cli::stack_of_bundle(&path),
        path,
        heading,
        is_deployed,
    }
}

/// Returns whether one of the `later` bundles for the same stack is deployed, or may be.
fn is_superseded(bundle: &Candidate, later: &[Candidate]) -> bool {
    let is_same_stack = |other: &&Candidate| other.stack.is_some() && other.stack == bundle.stack;
    let mut same_stack = later.iter().filter(is_same_stack);
    same_stack.any(|other| other.is_deployed != Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deployed_bundle_of_the_same_stack_supersedes() {
        let candidate = |name: &str, is_deployed| Candidate {
            path: Path::new("/stick").join(name),
            stack: skep_cli::stack_of_bundle(Path::new(name)),
            heading: String::new(),
            is_deployed,
        };
        let bundle = candidate("shop.2.skep", Ok(false));
        for (name, is_deployed, expected) in [
            ("shop.3.skep", Ok(true), true),
            ("shop.3.skep", Err("no leader".to_owned()), true),
            ("shop.3.skep", Ok(false), false),
            ("shop2.skep", Ok(true), false),
        ] {
            let later = [candidate(name, is_deployed)];
            assert_eq!(is_superseded(&bundle, &later), expected, "{name}");
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_format_1() {
        skep_compat::json::<super::Settings>("stick-settings");
    }
}
