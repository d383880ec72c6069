//! Gives a board that is offline the signed profiles on a USB stick. It needs no agent and no leader.
//!
//! Invariant: without a key that could have signed one, the stick is not mounted.

use super::partition::Mounted;
use crate::host::sharing::Sharing;
use skep_base::error::Result;
use skep_os::repair;
use std::path::Path;

/// Blocks, and moves the calling thread into a mount namespace of its own.
pub(super) fn take(data_dir: &Path, device: &Path, mount_point: &Path) -> Result<()> {
    let keys = repair::keys(&skep_os::dir_in(data_dir));
    if keys.is_empty() || !Sharing::read().is_the_machine() {
        return Ok(());
    }
    let stick = Mounted::new(device, mount_point)?;
    let profiles = repair::find(stick.path());
    let is_offline = !profiles.is_empty() && repair::is_offline();
    for profile in profiles {
        let text = if is_offline {
            let taken = profile.take_signed(&keys);
            taken.unwrap_or_else(|reason| format!("The board has refused the profile: {reason}."))
        } else {
            "The board is online, and takes a profile only from \"skep os apply\" or a bundle."
                .to_owned()
        };
        log::warn!("{}: {text}", super::file_name(&profile.path));
        // The file is replaced, because a link in its place could lead to one of the board's.
        let write = || {
            let _ = std::fs::remove_file(profile.result_path());
            let mut file = std::fs::File::create_new(profile.result_path())?;
            std::io::Write::write_all(&mut file, format!("{text}\r\n").as_bytes())
        };
        if let Err(error) = stick.write(write) {
            log::warn!("failed to write the result of a profile: {error}");
        }
    }
    Ok(())
}
