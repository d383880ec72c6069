//! Lists the node's devices under `/dev`, for use by the scheduler, and notices when one changes.

use skep_base::reactor::Timer;
use skep_executor::Executor;
use skep_model::{devices_label, is_device_advertised};
use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

/// It shares its wake-ups with the load monitor's.
const FOLLOW_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum directory depth to scan. `/dev/bus/usb/001` has depth 3.
const DEPTH_MAX: usize = 3;
/// Maximum total number of entries to scan. A typical node has a few hundred.
const ENTRIES_MAX: usize = 4096;

/// Returns the value of the node's devices label. Takes less than a millisecond.
pub(super) fn label_value() -> String {
    let mut names = Vec::new();
    scan(
        Path::new("/dev"),
        "",
        DEPTH_MAX,
        &mut ENTRIES_MAX.clone(),
        &mut names,
    );
    devices_label(names)
}

/// Has the tasks restarted whose devices have changed, for as long as the agent runs.
pub(crate) async fn follow_devices(executor: Executor) {
    loop {
        Timer::next_tick(FOLLOW_INTERVAL).await;
        executor.follow_devices().await;
    }
}

fn scan(dir: &Path, prefix: &str, depth: usize, budget: &mut usize, names: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let Some(rest) = budget.checked_sub(1) else {
            return;
        };
        *budget = rest;
        let name = format!("{prefix}{}", entry.file_name().to_string_lossy());
        let Ok(kind) = entry.file_type() else {
            continue;
        };
        if !is_device_advertised(&name) {
            continue;
        }
        if kind.is_dir() {
            if depth > 0 {
                scan(&entry.path(), &format!("{name}/"), depth - 1, budget, names);
            }
            continue;
        }
        // Names by serial number are symlinks.
        let is_device = |kind: fs::FileType| kind.is_char_device() || kind.is_block_device();
        let links_to_device =
            || fs::metadata(entry.path()).is_ok_and(|meta| is_device(meta.file_type()));
        if is_device(kind) || (kind.is_symlink() && links_to_device()) {
            names.push(name);
        }
    }
}
