//! Keeps a copy of the Wi-Fi profile that works, because a power cut can empty the file from which
//! netplan makes Imager's.

use crate::nmcli::{self, Connection};
use crate::profiles::VOLATILE_DIR;
use crate::write_synced;
use skep_uplink::keyfile::Medium;
use std::fs;
use std::path::Path;

const COPY_FILE: &str = "wifi.nmconnection";
const RESTORED_FILE: &str = "kept-by-skep.nmconnection";

/// `dir` is the directory of this crate's files. Returns whether it has restored the copy.
pub(crate) fn keep_or_restore(dir: &Path, may_restore: bool) -> Result<bool, String> {
    let copy = dir.join(COPY_FILE);
    let mut known = nmcli::connections()?;
    known.retain(|connection| connection.medium == Medium::Wifi);
    let active = known.iter().find(|profile| !profile.device.is_empty());
    if let Some(profile) = active.or_else(|| known.first().filter(|_| !copy.exists())) {
        let bytes = fs::read(&profile.file).unwrap_or_default();
        if !bytes.is_empty() && !fs::read(&copy).is_ok_and(|kept| kept == bytes) {
            write_synced(&copy, &bytes)?;
        }
    }
    match fs::read(&copy) {
        Ok(kept) if may_restore => restore(&kept, &known),
        _ => Ok(false),
    }
}

fn restore(kept: &[u8], known: &[Connection]) -> Result<bool, String> {
    // It must not hide a changed profile that has the same UUID.
    let text = String::from_utf8_lossy(kept);
    let lines: Vec<_> = text
        .lines()
        .filter(|line| !line.starts_with("uuid="))
        .collect();
    let restored = lines.join("\n") + "\n";
    let path = Path::new(VOLATILE_DIR).join(RESTORED_FILE);
    let has_original = known
        .iter()
        .any(|profile| fs::read(&profile.file).is_ok_and(|own| own == kept));
    if has_original || fs::read_to_string(&path).is_ok_and(|own| own == restored) {
        return Ok(false);
    }
    log::warn!("the Wi-Fi profile that last worked is gone, so this board uses its copy");
    write_synced(&path, restored.as_bytes()).map(|()| true)
}
