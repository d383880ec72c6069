//! `skep agent --deploy-stick DEVICE`: deploys the bundles on a USB stick through the running
//! agent.
//!
//! udev starts this process for each partition, so the agent needs no timer for sticks, and a stick
//! that hangs cannot block it.
//!
//! Invariants:
//! - No bundle is deployed unless the swarm has a bundle key or the operator has turned sticks on.
//!   Without either, only a site mounts a stick, and takes only its signed order.
//! - The swarm records each deployed bundle, so no stick brings one back. A bundle that failed is
//!   tried again when the stick returns, unless a later one has replaced it.

use super::partition::{self, Mounted};
use super::{
    Candidate, Outcome, OwnSocket, Start, file_name, result_files, stick_channel, stick_profiles,
};
use crate::directories::{DATA_MODE, RUN_MODE, create_dir};
use serde::{Deserialize, Serialize};
use skep_base::disk::{self, Durability, io_error};
use skep_base::error::{Error, Result};
use skep_bundle::marker::Marker;
use skep_client::RequestResult;
use skep_model::ClusterId;
use skep_model::labels::BUNDLE_KEYS_LABEL;
use skep_provision::flags::{Flags, UsbBundles};
use skep_types::bundle::{DeployRequest, Step};
use skep_types::state::LocalNodeState;
use skep_types::swarm::Swarm;
use std::collections::BTreeMap;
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
    client: Option<OwnSocket>,
    /// The card makes this swarm a site, which it may not be yet.
    #[serde(default)]
    becomes_site: bool,
}

/// What a swarm takes from a stick.
struct Wanted {
    socket: OwnSocket,
    swarm: ClusterId,
    takes_bundles: bool,
    /// The swarm's name as a site.
    site: Option<String>,
}

enum Decision {
    Deploy(Wanted),
    /// Leave the stick alone, for this reason.
    Ignore(&'static str),
}

/// A bundle on the stick.
struct Found {
    bundle: Candidate,
    /// The first line of its result file.
    heading: String,
    /// Whether the swarm has deployed it, or why that is unknown.
    is_deployed: Result<bool, String>,
}

/// Writes the agent's settings for [`deploy`]. The agent calls this once, before it serves its API.
pub(crate) fn publish_settings(flags: &Flags, becomes_site: bool) {
    let settings = Settings {
        when: flags.usb_bundles,
        client: OwnSocket::new(flags),
        becomes_site,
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
pub(crate) fn deploy(flags: &Flags, device: &Path) -> Result<()> {
    let ignore = |reason: &str| {
        log::info!("ignoring {}: {reason}", device.display());
        Ok(())
    };
    let mount_point = flags.run_dir.join(MOUNT_POINT);
    create_dir(&flags.run_dir, RUN_MODE)?;
    create_dir(&mount_point, DATA_MODE)?;
    // One partition of a disk at a time: each would find the disk in use by the other. A second
    // stick does not wait, because it may correct the first.
    let disk = partition::disk_of(device).map_err(|e| io_error("inspect", device, &e))?;
    let lock_path = flags
        .run_dir
        .join(format!("{MOUNT_POINT}.{}.lock", file_name(&disk)));
    let lock = File::create(&lock_path).and_then(|file| file.lock().map(|()| file));
    let _lock = lock.map_err(|e| io_error("lock", &lock_path, &e))?;

    if let Some(reason) = partition::system_use(device)? {
        return ignore(reason);
    }
    let settings = disk::read_record::<Settings>(&flags.run_dir.join(SETTINGS_FILE));
    let when = settings
        .ok()
        .flatten()
        .map_or(flags.usb_bundles, |settings| settings.when);
    if when != UsbBundles::Off
        && let Err(error) = stick_profiles::take(&flags.data_dir, device, &mount_point)
    {
        log::warn!("no profile is taken from {}: {error}", device.display());
    }
    let wanted = match wait_for_decision(&flags.run_dir)? {
        Decision::Deploy(wanted) => wanted,
        Decision::Ignore(reason) => return ignore(reason),
    };
    // The wait may have been long.
    if let Some(reason) = partition::system_use(device)? {
        return ignore(reason);
    }
    let stick = Mounted::new(device, &mount_point)?;
    let failures = if wanted.takes_bundles {
        deploy_all(&wanted.socket, &wanted.swarm, &stick)
    } else {
        0
    };
    let is_for_site =
        |name: &String| !wanted.takes_bundles || stick_channel::has_channel(&stick, name);
    let site = wanted.site.filter(is_for_site);
    let served = site.map_or(Ok(()), |name| {
        stick_channel::serve(&wanted.socket, &name, &stick)
    });
    drop(stick);
    log::info!("{} can be removed", device.display());
    served.map_err(|reason| Error::invalid(reason).context(device.display()))?;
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
    let Some(socket) = settings.client else {
        return Ok(Decision::Ignore("the agent has no --host at unix://"));
    };
    let swarm = query_swarm(&socket).map_err(|error| Error::unavailable(error.message))?;
    if read()?.when != settings.when {
        return Err(Error::unavailable("the agent has restarted"));
    }
    let status = swarm.as_ref().map(|_| socket.client().site_status());
    let status = status.transpose();
    let status = status.map_err(|error| Error::unavailable(error.message))?;
    let site = status.map(|status| status.name);
    let site = site.filter(|name| !name.is_empty());
    if settings.becomes_site && site.is_none() {
        return Err(Error::unavailable(
            "this node's card has not made it a site yet",
        ));
    }
    let Some(swarm) = swarm else {
        return Ok(Decision::Ignore("this node is not in a swarm"));
    };
    let takes_bundles = has_bundle_key(&swarm) || settings.when == UsbBundles::On;
    if !takes_bundles && site.is_none() {
        return Ok(Decision::Ignore(
            "the swarm has no bundle key: set one with `skep swarm update --bundle-key`, or start \
             the agent with --usb-bundles on",
        ));
    }
    Ok(Decision::Deploy(Wanted {
        socket,
        swarm: swarm.id,
        takes_bundles,
        site,
    }))
}

/// Returns `None` if the node is in no swarm.
fn query_swarm(api: &OwnSocket) -> RequestResult<Option<Swarm>> {
    let client = api.client();
    if client.info()?.swarm.local_node_state == LocalNodeState::Inactive {
        return Ok(None);
    }
    // The leader answers exactly this path for any worker, however restricted.
    client.inspect_swarm().map(Some)
}

fn has_bundle_key(swarm: &Swarm) -> bool {
    let keys = swarm.spec.labels.get(BUNDLE_KEYS_LABEL);
    keys.is_some_and(|keys| !keys.trim().is_empty())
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
fn deploy_all(api: &OwnSocket, swarm: &ClusterId, stick: &Mounted) -> usize {
    let paths = super::bundles_in(stick.path()).into_iter();
    let found: Vec<_> = paths.map(|path| inspect(api, swarm, path)).collect();
    let mut outcomes: BTreeMap<PathBuf, Outcome> = BTreeMap::new();
    let mut due = Vec::new();
    for (index, own) in found.iter().enumerate() {
        let path = own.bundle.path.clone();
        match &own.is_deployed {
            Ok(true) if result_files::has_done_file(&path, &own.heading) => {}
            Ok(true) => drop(outcomes.insert(path, Ok(ALREADY_DEPLOYED.to_owned()))),
            Ok(false) if is_superseded(own, &found[index + 1..]) => {
                log::info!(
                    "skipping the bundle {}: a later one is deployed",
                    file_name(&path)
                );
            }
            Ok(false) => due.push(own.bundle.clone()),
            Err(error) => {
                let advice = "This node cannot deploy to the swarm. Plug the stick into a manager.";
                outcomes.insert(path, Err(format!("{advice}\n{error}")));
            }
        }
    }
    let request_for = |bundle: &Candidate| DeployRequest {
        leaves_marker: true,
        ..super::unattended(&bundle.path, Step::Judged)
    };
    let mut skipped = 0;
    for (bundle, start) in super::start_newest(api, due, &request_for) {
        skipped += usize::from(matches!(start, Start::Skipped(_)));
        let outcome = match start {
            Start::Accepted(mut rollout) => rollout.verdict().map_err(|failure| failure.message),
            Start::Failed(failure) => Err(failure.message),
            Start::Skipped(text) => Err(text),
        };
        outcomes.insert(bundle.path, outcome);
    }
    for Found {
        bundle, heading, ..
    } in &found
    {
        let Some(outcome) = outcomes.get(&bundle.path) else {
            continue;
        };
        let name = file_name(&bundle.path);
        super::log_outcome(Path::new(&name), outcome);
        // The other swarms' headings are dropped: in a `.done` file they would hide a failure.
        let write = || result_files::write_result(&bundle.path, heading, outcome, |_| false);
        if let Err(error) = stick.write(write) {
            log::warn!("failed to write the result file for {name}: {error}");
        }
    }
    outcomes.values().filter(|outcome| outcome.is_err()).count() - skipped
}

fn inspect(api: &OwnSocket, swarm: &ClusterId, path: PathBuf) -> Found {
    let heading = result_files::heading_for(&path, swarm);
    // `--bundle-dir` leaves only the file.
    let is_deployed = if result_files::has_done_file(&path, &heading) {
        Ok(true)
    } else {
        // A query that fails must not bring a superseded stack back.
        let marker = Marker::new(&file_name(&path), &heading);
        api.client()
            .has_marker(&marker.name)
            .map_err(|error| error.message)
    };
    Found {
        bundle: Candidate::read(path),
        heading,
        is_deployed,
    }
}

/// Returns whether one of the `later` bundles for the same stack is deployed, or may be.
fn is_superseded(own: &Found, later: &[Found]) -> bool {
    let mut same_stack = later
        .iter()
        .filter(|other| other.bundle.has_stack_of(&own.bundle));
    same_stack.any(|other| other.is_deployed != Ok(false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deployed_bundle_of_the_same_stack_supersedes() {
        let found = |name: &str, is_deployed| Found {
            bundle: Candidate::read(Path::new("/stick").join(name)),
            heading: String::new(),
            is_deployed,
        };
        let bundle = found("shop.2.skep", Ok(false));
        for (name, is_deployed, expected) in [
            ("shop.3.skep", Ok(true), true),
            ("shop.3.skep", Err("no leader".to_owned()), true),
            ("shop.3.skep", Ok(false), false),
            ("shop2.skep", Ok(true), false),
        ] {
            let later = [found(name, is_deployed)];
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
