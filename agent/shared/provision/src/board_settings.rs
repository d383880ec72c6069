//! The system's settings that a card changes, and their correction on a board from an older card.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

/// A shell script that writes all the settings.
pub const SCRIPT: &str = concat!(
    include_str!("board-settings.sh"),
    include_str!("user-dialog.sh")
);
const SETTINGS_SCRIPT: &str = include_str!("board-settings.sh");
const USER_DIALOG_SCRIPT: &str = include_str!("user-dialog.sh");

/// What [`SCRIPT`] appends to the firmware's `config.txt`. A new card has it from the start, because
/// the firmware has read that file before the script runs.
pub const RAMOOPS_LINES: &str =
    "\n[all]\n# Written by skep card: keep the log of a kernel panic.\ndtoverlay=ramoops\n";

/// Writes the settings of [`SCRIPT`] to the system at `root`, and returns whether any setting was missing or outdated.
///
/// # Errors
/// The script fails.
pub fn correct(root: &Path) -> io::Result<bool> {
    run(SETTINGS_SCRIPT, root).map(|written| !written.is_empty())
}

/// Turns off Raspberry Pi OS's dialog for a first user, unless someone has a password. Writes nothing
/// if it is off.
///
/// # Errors
/// The script fails.
pub fn end_user_dialog(root: &Path) -> io::Result<()> {
    run(USER_DIALOG_SCRIPT, root).map(drop)
}

/// Returns what the script has printed.
fn run(script: &str, root: &Path) -> io::Result<Vec<u8>> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", script]).env("DESTDIR", root);
    let output = shell.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(reason.trim().to_owned()));
    }
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    const LINK_LOCAL_PATH: &str = "etc/NetworkManager/conf.d/skep-link-local.conf";
    /// That file as older cards wrote it.
    const OUTDATED_LINK_LOCAL: &str = "\
# Written by skep card: take a link-local address, and never stop asking for a lease.
[connection-skep-link-local]
match-device=type:ethernet
ipv4.link-local=3
ipv4.dhcp-timeout=2147483647
";

    #[test]
    fn a_card_and_the_agent_end_the_dialog_only_on_a_board_without_a_user() {
        const LINK: &str = "etc/systemd/system/multi-user.target.wants/userconfig.service";
        let stock = format!(
            "mkdir -p boot/firmware usr/lib/systemd/system $(dirname {LINK})
            touch calls usr/lib/systemd/system/userconfig.service
            ln -s /usr/lib/systemd/system/userconfig.service {LINK}
            echo 'pi:!:1' >etc/shadow"
        );
        let stand_ins = r#"systemctl() { echo "$*" >>"$DESTDIR/calls"; }; sync() { :; }"#;
        let start = "start --no-block userconfig.service";
        for script in [SCRIPT, USER_DIALOG_SCRIPT] {
            for (change, calls, is_enabled) in [
                ("", "stop userconfig.service", false),
                ("echo 'pi:$y$hash:1' >etc/shadow", "", true),
                ("touch boot/firmware/userconf.txt", start, true),
                (
                    "rm -r etc/systemd; touch boot/firmware/userconf",
                    start,
                    false,
                ),
                ("rm -r etc/systemd", "", false),
            ] {
                let directory = tempfile::tempdir().unwrap();
                let root = directory.path();
                run(&format!("set -e; cd \"$DESTDIR\"\n{stock}\n{change}"), root).unwrap();
                run(&format!("{stand_ins}\n{script}"), root).unwrap();
                assert_eq!(
                    fs::read_to_string(root.join("calls")).unwrap().trim(),
                    calls,
                    "{change}"
                );
                assert_eq!(root.join(LINK).is_symlink(), is_enabled, "{change}");
            }
        }
    }

    /// Runs shell commands in the scratch root `root`.
    fn prepare(root: &Path, commands: &str) {
        run(&format!("set -e; cd \"$DESTDIR\"\n{commands}"), root).unwrap();
    }

    #[test]
    fn the_panic_settings_apply_at_once_but_never_from_another_pid_namespace() {
        let all = "--prefix=/kernel/panic --prefix=/kernel/panic_on_oops \
            --prefix=/kernel/softlockup_panic --prefix=/kernel/hardlockup_panic \
            --prefix=/kernel/max_rcu_stall_to_panic --prefix=/kernel/panic_on_rcu_stall\n";
        for (namespace, calls) in [("4026531836", all), ("4026532201", "")] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let system = format!(
                r#"mkdir -p proc/self/ns usr/lib/systemd; touch calls
                ln -s 'pid:[{namespace}]' proc/self/ns/pid
                printf '#!/bin/sh\necho "$*" >>"$DESTDIR/calls"\n' >usr/lib/systemd/systemd-sysctl
                chmod +x usr/lib/systemd/systemd-sysctl"#
            );
            prepare(root, &system);

            assert!(correct(root).unwrap());
            assert!(!correct(root).unwrap());

            let read = |path: &str| fs::read_to_string(root.join(path)).unwrap();
            assert_eq!(read("calls"), calls);
            let settings = read("etc/sysctl.d/10-skep-panic.conf");
            assert!(settings.contains("\nkernel.panic = 10\nkernel.panic_on_oops = 1\n"));
        }
    }

    #[test]
    fn ramoops_is_added_once_where_the_firmware_has_it_and_the_owner_has_not_chosen() {
        for (overlay, before, added) in [
            ("ramoops", "[cm4]\notg_mode=1", RAMOOPS_LINES),
            ("ramoops", "#dtoverlay=ramoops\n", ""),
            ("other", "arm_64bit=1\n", ""),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let overlays = "boot/firmware/overlays";
            prepare(
                root,
                &format!("mkdir -p {overlays}; touch {overlays}/{overlay}.dtbo"),
            );
            let config = root.join("boot/firmware/config.txt");
            fs::write(&config, before).unwrap();
            correct(root).unwrap();
            assert!(!correct(root).unwrap());
            assert_eq!(
                fs::read_to_string(config).unwrap(),
                format!("{before}{added}")
            );
        }
    }

    #[test]
    fn a_card_of_any_version_gets_what_it_lacks_and_an_edited_file_stays() {
        let edited = OUTDATED_LINK_LOCAL.replace("=3", "=2");
        for (before, version, link_local) in [
            (OUTDATED_LINK_LOCAL, "1.42.4", Some(3)),
            (OUTDATED_LINK_LOCAL, "1.52.1", Some(4)),
            ("", "1.52.1", Some(4)),
            (&edited, "1.52.1", None),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = directory.path();
            let prepare = "mkdir -p etc/NetworkManager/conf.d usr/sbin
                printf '#!/bin/sh\\necho %s\\n' $0 >usr/sbin/NetworkManager; chmod +x usr/sbin/*";
            let mut shell = Command::new("sh");
            shell.args(["-ec", prepare, version]).current_dir(root);
            assert!(shell.status().unwrap().success());
            if !before.is_empty() {
                fs::write(root.join(LINK_LOCAL_PATH), before).unwrap();
            }

            assert!(correct(root).unwrap());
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
