//! Starts the OS update of an unattended bundle, and waits for its end.

use super::OwnSocket;
use skep_bundle::passphrase::decrypt_with_any;
use skep_client::routes::upgrades::NodeRollout;
use skep_images::bundle::{Bundle, PublicKey};
use skep_model::UpgradeProgress;
use skep_model::labels::BUNDLE_KEYS_LABEL;
use skep_types::bundle::{Cause, Failure};
use skep_types::os::OsUpload;
use skep_types::upgrade::UpgradeState;
use std::io::Read;
use std::path::Path;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The most polls in a row without a status. The leader may be rebooting.
const FAILED_POLLS_MAX: u32 = 450;

fn refusal(message: impl ToString) -> Failure {
    Failure::new(Cause::Refused, message.to_string())
}

/// Uploads the packages, which `open` finds by their archive's digest, and starts the update. Blocks.
pub(crate) fn start(
    api: &OwnSocket,
    upload: &OsUpload,
    open: impl FnOnce(&str) -> Result<Box<dyn Read + Send>, String>,
) -> Result<(), Failure> {
    let client = api.client();
    if let Some(archive) = &upload.release.packages {
        client.upload_os_packages(&archive.digest, open(&archive.digest).map_err(refusal)?)?;
    }
    Ok(client.start_os_update(upload)?)
}

/// Starts the update of the bundle at `path`, if a bundle key that the swarm has has signed it. Blocks.
pub(super) fn start_bundle(
    api: &OwnSocket,
    path: &Path,
    passphrases: &[String],
) -> Result<(), Failure> {
    let swarm = api.client().inspect_swarm();
    let swarm = swarm.map_err(|error| Failure::new(Cause::Unavailable, error.message))?;
    let keys = swarm
        .spec
        .labels
        .get(BUNDLE_KEYS_LABEL)
        .map_or("", String::as_str);
    let keys: Result<Vec<PublicKey>, _> = keys.split_whitespace().map(str::parse).collect();
    // Only what is read after the check of the signature is used, because a stick can change its files.
    let bundle = Bundle::open(path, &keys.map_err(refusal)?).map_err(refusal)?;
    let release = skep_bundle::os::read(&bundle).map_err(refusal)?;
    let mut upload = OsUpload {
        release: release.ok_or_else(|| refusal("the bundle has changed while it was read"))?,
        ..OsUpload::default()
    };
    match bundle.secrets().map_err(refusal)? {
        Some(encrypted) if passphrases.is_empty() => {
            upload.encrypted_profiles = String::from_utf8_lossy(encrypted).into_owned();
        }
        Some(encrypted) => {
            let secrets = decrypt_with_any(encrypted, passphrases).map_err(refusal)?;
            upload.release.profiles = skep_bundle::os::profiles(&secrets).map_err(refusal)?;
        }
        None => {}
    }
    start(api, &upload, |digest| {
        skep_bundle::os::packages(&bundle, digest)
    })
}

/// Returns the text of the result file, once the update rests. Blocks.
pub(super) fn verdict(api: &OwnSocket) -> Result<String, Failure> {
    let mut failed_polls = 0;
    let status = loop {
        match api.client().inspect_node_rollout(NodeRollout::OsUpdate) {
            Ok(status)
                if status.state != UpgradeState::Running
                    && status.state != UpgradeState::Blocked =>
            {
                break status;
            }
            Ok(_) => failed_polls = 0,
            Err(error) if failed_polls == FAILED_POLLS_MAX => return Err(refusal(error.message)),
            Err(_) => failed_polls += 1,
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let lines = status.nodes.iter().map(|node| {
        let state = match &node.progress {
            UpgradeProgress::Upgraded => "updated".to_owned(),
            UpgradeProgress::Skipped(reason) => format!("skipped: {reason}"),
            UpgradeProgress::Failed(reason) => format!("failed: {reason}"),
            _ => "not updated yet".to_owned(),
        };
        format!("{}: {state}\n", node.hostname)
    });
    let text: String = lines.collect();
    let is_updated = status
        .nodes
        .iter()
        .any(|node| node.progress == UpgradeProgress::Upgraded);
    match status.state {
        UpgradeState::Complete | UpgradeState::AwaitingReturns if is_updated => Ok(text),
        _ => Err(refusal(text)),
    }
}
