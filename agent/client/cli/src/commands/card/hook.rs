//! The first-boot hook: the words in `cmdline.txt`, and the script that they start.
//!
//! The kernel command line is the only way from the FAT partition into every supported system.
//! Raspberry Pi Imager replaces `firstrun.sh` and `user-data`, but only appends to `cmdline.txt`.
//! systemd runs several `systemd.run=` commands in order, and takes the last value of the other
//! options. So the hook goes before Imager's words: it runs first, and Imager keeps its reboot.

use skep_console::exit::{CliResult, Exit};

/// The hook's directory on the FAT partition, and the files in it.
pub(super) const DIR: &str = "skep-card";
pub(super) const SCRIPT_PATH: &str = "skep-card/first-boot";
pub(super) const SETTINGS_PATH: &str = "skep-card/board-settings";
pub(super) const RELEASE_PATH: &str = "skep-card/release.tar.gz";

/// Runs the script as part of a normal boot.
///
/// The `-` lets Imager's script run even if this one fails. `\x2f` is a slash to systemd, and hides
/// the path from Raspberry Pi OS's `imager_fixup`, which rewrites each `/boot/` in `cmdline.txt`.
/// No value has a space, because Imager's script removes `systemd.*` options word by word.
pub(super) const WORDS: &str = "systemd.run=-/boot\\x2ffirmware/skep-card/first-boot \
    systemd.run_success_action=none systemd.run_failure_action=none \
    systemd.unit=graphical.target systemd.wants=kernel-command-line.service";

/// Raspberry Pi OS limits no memory without it.
const MEMORY_WORD: &str = "cgroup_enable=memory";

/// A 32-bit ARM kernel takes 1024 bytes, of which the firmware fills up to about 400. The rest of
/// the line would be cut off silently.
const LINE_BYTES_MAX_32_BIT: usize = 620;
/// The same for other kernels, which take 2048 bytes.
const LINE_BYTES_MAX: usize = LINE_BYTES_MAX_32_BIT + 1024;

pub(super) fn script() -> String {
    include_str!("first-boot.sh").replace("@HOOK@", WORDS)
}

/// Returns the content of `cmdline.txt` with the hook and the memory controller added.
pub(super) fn add_to_cmdline(cmdline: &[u8], is_32_bit: bool) -> CliResult<String> {
    let text = std::str::from_utf8(cmdline).unwrap_or_default();
    let line = text.trim();
    if line.is_empty() || line.contains(['\n', '\r', '\0']) {
        return Err(Exit::failure("its cmdline.txt is not one line of text"));
    }
    let mut overlays = line
        .split_whitespace()
        .filter(|it| it.starts_with("overlayroot=") || *it == "boot=overlay");
    if let Some(word) = overlays
        .next_back()
        .filter(|it| !matches!(*it, "overlayroot=" | "overlayroot=disabled"))
    {
        return Err(Exit::failure(format!(
            "its cmdline.txt has {word}, so the installation would be lost at the next boot: turn \
             the overlay file system off in raspi-config"
        )));
    }
    // Imager's script deletes everything from the first `systemd.run` on, and the kernel gives
    // everything after `--` to init.
    let padded = format!("{line} ");
    let ends = [" systemd.run", " systemd.unit=", " -- "].map(|word| padded.find(word));
    let (before, after) = line.split_at(ends.into_iter().flatten().min().unwrap_or(line.len()));
    let line = if before.split_whitespace().any(|word| word == MEMORY_WORD) {
        format!("{before} {WORDS}{after}")
    } else {
        format!("{before} {MEMORY_WORD} {WORDS}{after}")
    };
    let limit = if is_32_bit {
        LINE_BYTES_MAX_32_BIT
    } else {
        LINE_BYTES_MAX
    };
    if line.len() > limit {
        return Err(Exit::failure(format!(
            "with skep's options its cmdline.txt has {} bytes, and the kernel may drop what \
             exceeds {limit}: shorten it",
            line.len()
        )));
    }
    Ok(line + "\n")
}

/// Fails if `config.txt` makes the firmware read another file than `cmdline.txt`.
pub(super) fn check_config(config: &[u8]) -> CliResult {
    let is_redirect = |line: &&str| match line.split_once('=') {
        Some(("cmdline", file)) => file != "cmdline.txt",
        Some(("os_prefix", prefix)) => !prefix.is_empty(),
        _ => false,
    };
    let config = skep_units::text::decode_marking(config);
    match config.lines().map(str::trim).find(is_redirect) {
        None => Ok(()),
        Some(line) => Err(Exit::failure(format!(
            "its config.txt says {line:?}, but skep starts from cmdline.txt: remove that line"
        ))),
    }
}
