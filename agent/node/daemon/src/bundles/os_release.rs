//! Starts the OS update of an unattended bundle, and waits for its end.

use super::LocalApi;
use skep_bundle::passphrase::decrypt_with_any;
use skep_bundle::route::Transport as _;
use skep_control::labels::BUNDLE_KEYS_LABEL;
use skep_control::model::UpgradeProgress;
use skep_images::bundle::{Bundle, PublicKey};
use skep_types::bundle::{Cause, Failure};
use skep_types::os::{ARCHIVES_PATH, OsUpload, UPDATE_PATH};
use skep_types::swarm::Swarm;
use skep_types::upgrade::{UpgradeState, UpgradeStatus};
use std::io::{Cursor, Read};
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
    api: &LocalApi,
    upload: &OsUpload,
    open: impl FnOnce(&str) -> Result<Box<dyn Read + Send>, String>,
) -> Result<(), Failure> {
    if let Some(archive) = &upload.release.packages {
        let path = format!("{ARCHIVES_PATH}/{}", archive.digest);
        api.post(&path, open(&archive.digest).map_err(refusal)?)?;
    }
    let body = serde_json::to_vec(upload).map_err(refusal)?;
    api.post(UPDATE_PATH, Box::new(Cursor::new(body))).map(drop)
}

/// Starts the update of the bundle at `path`, if a bundle key that the swarm has has signed it. Blocks.
pub(super) fn start_bundle(
    api: &LocalApi,
    path: &Path,
    passphrases: &[String],
) -> Result<(), Failure> {
    let swarm: Swarm = api
        .get("/swarm")
        .map_err(|reason| Failure::new(Cause::Unavailable, reason))?;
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
pub(super) fn verdict(api: &LocalApi) -> Result<String, Failure> {
    let mut failed_polls = 0;
    let status = loop {
        match api.get::<UpgradeStatus>(UPDATE_PATH) {
            Ok(status)
                if status.state != UpgradeState::Running
                    && status.state != UpgradeState::Blocked =>
            {
                break status;
            }
            Ok(_) => failed_polls = 0,
            Err(reason) if failed_polls == FAILED_POLLS_MAX => return Err(refusal(reason)),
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
