//! Gives a board whose card an older version made the settings of today's cards.

use super::Shared;
use super::problems::Topic;
use crate::host::sharing::Sharing;
use skep_provision::board_settings;
use std::path::Path;
use std::process::{Command, Stdio};

pub(super) async fn correct_settings(shared: &Shared) {
    // A machine that was given its directory with `--provision` has no card.
    if shared.dir != Path::new(super::DEFAULT_DIR) || !Sharing::read().is_the_machine() {
        return;
    }
    match skep_base::threads::unblock(correct_and_reload).await {
        Ok(false) => {}
        Ok(true) => log::warn!(
            "corrected the system settings of this board's card: those of the network and of \
             config.txt apply from the next boot, which `skep node reboot` starts"
        ),
        Err(error) => {
            let message = format!(
                "failed to correct the card's settings for the kernel, the network and swap: {error}; \
                 make /etc writable, and restart the agent"
            );
            shared.problems.set(Topic::BoardSettings, message).await;
        }
    }
}

fn correct_and_reload() -> std::io::Result<bool> {
    let is_corrected = board_settings::correct(Path::new("/"))?;
    if is_corrected {
        // This ends the swapping at once. NetworkManager is left alone, because a change of its
        // connections would interrupt the swarm.
        let mut reload = Command::new("systemctl");
        reload.arg("daemon-reload").stdin(Stdio::null()).output()?;
    }
    Ok(is_corrected)
}
