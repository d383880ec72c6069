//! Finds the kernel panic that has ended the last boot, in the logs that the kernel keeps in pstore.
//!
//! Invariant: a log is reported at most once. Its name and its time cannot tell whether it is new,
//! because ramoops reuses the names and a board has no clock. So the agent stores the checksums of
//! the panics' logs that it has seen.

use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

/// The kernel's own directory, and the one to which systemd moves its files early in a boot.
const DIRECTORIES: [&str; 2] = ["sys/fs/pstore", "var/lib/systemd/pstore"];
/// systemd puts the logs from EFI's variables this many directories below its own.
const DEPTH_MAX: usize = 2;
/// The most logs that a start reads. EFI stores about fifteen for a panic, and ramoops four in all.
const LOGS_MAX: usize = 1024;
/// The most bytes that are read of a log. The kernel stores 10 kB by default.
const LOG_BYTES_MAX: u64 = 1 << 20;
/// The file of the checksums, in the data directory.
const SEEN_FILE: &str = "panics";
/// The kernel's reason follows these words.
const PANIC_PREFIX: &str = "Kernel panic - not syncing: ";

pub(super) struct KernelPanic {
    /// In the kernel's words, such as `Oops: Fatal exception`.
    pub(super) reason: String,
    pub(super) log: PathBuf,
}

/// Returns a panic that the system at `root` has logged since the last call. Blocks.
///
/// # Errors
/// The checksums cannot be read or stored, so a log could be an old one.
pub(super) fn take_new_panic(root: &Path, data_dir: &Path) -> Result<Option<KernelPanic>> {
    let mut logs = Vec::new();
    for directory in DIRECTORIES {
        find_logs(&root.join(directory), DEPTH_MAX, &mut logs);
    }
    let seen_file = data_dir.join(SEEN_FILE);
    let mut seen: BTreeSet<u32> = disk::read_record(&seen_file)?.unwrap_or_default();
    let mut new = None;
    for log in logs {
        let Some(bytes) = read(&log) else {
            continue;
        };
        if let Some(reason) = panic_reason(&bytes)
            && seen.insert(crc32c::crc32c(&bytes))
        {
            new = Some(KernelPanic { reason, log });
        }
    }
    if new.is_some() {
        disk::write_record(&seen_file, &seen, Durability::Synced)?;
    }
    Ok(new)
}

fn find_logs(directory: &Path, depth: usize, logs: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if logs.len() == LOGS_MAX {
            return;
        }
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if kind.is_dir() && depth > 0 {
            find_logs(&entry.path(), depth - 1, logs);
        } else if kind.is_file() && entry.file_name().as_encoded_bytes().starts_with(b"dmesg-") {
            logs.push(entry.path());
        }
    }
}

fn read(log: &Path) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut file = File::open(log).ok()?.take(LOG_BYTES_MAX);
    file.read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Returns `None` for the log of an oops that the kernel has survived.
fn panic_reason(log: &[u8]) -> Option<String> {
    // Memory decays during a restart, so other lines may be no text any more.
    let lines = log.split(|byte| *byte == b'\n');
    lines
        .filter_map(|line| str::from_utf8(line).ok()?.split_once(PANIC_PREFIX))
        .map(|(_, reason)| reason.trim().to_owned())
        .next()
}

#[cfg(test)]
mod tests {
    use super::*;

    const OOPS: &str = "<0>[  812.1] Internal error: Oops: 0000000096000004 [#1] SMP\n";
    const PANIC: &str = "<0>[  812.2] Kernel panic - not syncing: Oops: Fatal exception\n";

    fn store(root: &Path, name: &str, log: impl AsRef<[u8]>) {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, log).unwrap();
    }

    fn new_reason(root: &Path) -> Option<String> {
        let panic = take_new_panic(root, root).unwrap();
        panic.map(|panic| panic.reason)
    }

    #[test]
    fn a_panic_is_told_once_wherever_its_log_moves() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let archived = "var/lib/systemd/pstore/dmesg-ramoops-0";
        store(
            root,
            "sys/fs/pstore/dmesg-ramoops-0",
            [OOPS, PANIC].concat(),
        );
        assert_eq!(new_reason(root).unwrap(), "Oops: Fatal exception");

        store(root, archived, [OOPS, PANIC].concat());
        assert_eq!(new_reason(root), None);

        // The next panic's log takes the same name, and some of its bytes have decayed.
        let stall = b"\xff\xfe\n<0>[ 99.0] Kernel panic - not syncing: RCU Stall\n";
        store(root, archived, stall);
        assert_eq!(new_reason(root).unwrap(), "RCU Stall");

        let efi = "var/lib/systemd/pstore/1799000000/001/dmesg-efi_pstore-179900000001001";
        store(root, efi, PANIC);
        let panic = take_new_panic(root, root).unwrap().unwrap();
        assert_eq!(panic.log, root.join(efi));
        assert_eq!(new_reason(root), None);
    }

    #[test]
    fn without_a_panic_nothing_is_told_or_written() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        assert_eq!(new_reason(root), None);
        store(root, "sys/fs/pstore/dmesg-ramoops-0", OOPS);
        assert_eq!(new_reason(root), None);
        assert!(!root.join(SEEN_FILE).exists());
    }

    #[test]
    fn a_log_whose_age_is_unknown_is_not_told() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        store(root, "sys/fs/pstore/dmesg-ramoops-0", PANIC);
        store(root, SEEN_FILE, "damaged");
        assert!(take_new_panic(root, root).is_err());
    }
}
