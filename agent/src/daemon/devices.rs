//! Lists the node's devices under `/dev`, for use by the scheduler.

use skep_control::model::{devices_told, is_device_told};
use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

/// Maximum directory depth to scan. `/dev/bus/usb/001` has depth 3.
const DEPTH_MAX: usize = 3;
/// Maximum total number of entries to scan. A typical node has a few hundred.
const ENTRIES_MAX: usize = 4096;

/// Returns the value of the node's devices label. Takes less than a millisecond.
pub(super) fn there() -> String {
    let mut names = Vec::new();
    look(
        Path::new("/dev"),
        "",
        DEPTH_MAX,
        &mut ENTRIES_MAX.clone(),
        &mut names,
    );
    devices_told(names)
}

fn look(folder: &Path, prefix: &str, depth: usize, left: &mut usize, names: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(folder) else {
        return;
    };
    for entry in entries.flatten() {
        let Some(rest) = left.checked_sub(1) else {
            return;
        };
        *left = rest;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if !is_device_told(&name) {
            continue;
        }
        if kind.is_dir() {
            if depth > 0 {
                look(&entry.path(), &format!("{name}/"), depth - 1, left, names);
            }
            continue;
        }
        // Names by serial number are symlinks.
        let is_device = |kind: fs::FileType| kind.is_char_device() || kind.is_block_device();
        let leads_to_one = || fs::metadata(entry.path()).is_ok_and(|of| is_device(of.file_type()));
        if is_device(kind) || (kind.is_symlink() && leads_to_one()) {
            names.push(name);
        }
    }
}
