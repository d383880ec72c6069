//! The system's settings that a card changes, and their correction on a board from an older card.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

/// A shell script that writes all the settings.
pub const SCRIPT: &str = include_str!("board-settings.sh");

const LINK_LOCAL_PATH: &str = "etc/NetworkManager/conf.d/skep-link-local.conf";
/// That file as older cards wrote it.
const OUTDATED_LINK_LOCAL: &str = "\
# Written by skep card: take a link-local address, and never stop asking for a lease.
[connection-skep-link-local]
match-device=type:ethernet
ipv4.link-local=3
ipv4.dhcp-timeout=2147483647
";

/// Runs [`SCRIPT`] on the system at `root` if an older card has set it up, and returns whether it
/// did. A file that the owner has edited or removed is their decision, and nothing is changed then.
///
/// # Errors
/// The script fails.
pub fn correct(root: &Path) -> io::Result<bool> {
    let current = fs::read_to_string(root.join(LINK_LOCAL_PATH)).unwrap_or_default();
    if current != OUTDATED_LINK_LOCAL {
        return Ok(false);
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", SCRIPT]).env("DESTDIR", root);
    let output = shell.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(reason.trim().to_owned()));
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unedited_settings_of_an_older_card_are_corrected() {
        let edited = OUTDATED_LINK_LOCAL.replace("=3", "=2");
        for (before, version, link_local) in [
            (OUTDATED_LINK_LOCAL, "1.42.4", Some(3)),
            (OUTDATED_LINK_LOCAL, "1.52.1", Some(4)),
            (&edited, "1.52.1", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let prepare = "mkdir -p etc/NetworkManager/conf.d usr/sbin
                printf '#!/bin/sh\\necho %s\\n' $0 >usr/sbin/NetworkManager; chmod +x usr/sbin/*";
            let mut shell = Command::new("sh");
            shell.args(["-ec", prepare, version]).current_dir(root);
            assert!(shell.status().unwrap().success());
            fs::write(root.join(LINK_LOCAL_PATH), before).unwrap();

            assert_eq!(correct(root).unwrap(), link_local.is_some());
            assert!(!correct(root).unwrap(), "a second start writes nothing");

            let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
            let Some(link_local) = link_local else {
                assert_eq!(read(LINK_LOCAL_PATH), edited);
                continue;
            };
            assert!(read(LINK_LOCAL_PATH).contains(&format!("link-local={link_local}\n")));
            let dispatcher = read("etc/NetworkManager/dispatcher.d/50-skep-multicast");
            assert_eq!(dispatcher.is_empty(), link_local == 4);
            assert!(read("etc/NetworkManager/conf.d/skep-wifi.conf").contains("powersave=2"));
            assert!(
                read("etc/systemd/system/skep.service.d/10-skep-no-swap.conf")
                    .contains("MemorySwapMax=0")
            );
        }
    }
}
