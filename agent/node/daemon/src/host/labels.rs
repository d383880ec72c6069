//! The engine labels that the agent measures itself, and that can change while it runs.

use super::devices;
use skep_model::labels::MEMORY_LABEL;
use skep_model::{CLOCK_LABEL, CLOCK_UNSET, DEVICES_LABEL, Labels, PAGE_SIZE_LABEL};
use std::fs;
use std::path::Path;

const CGROUPS: &str = "/sys/fs/cgroup";

/// Returns the current values of the labels. `memory_bytes` is the host's total memory.
pub(crate) fn measure(run_dir: &Path, memory_bytes: i64) -> Labels {
    let mut labels = Labels::from([(DEVICES_LABEL.to_owned(), devices::label_value())]);
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    if let Some(limit) =
        memory_limit(Path::new(CGROUPS), &own).filter(|limit| *limit < memory_bytes)
    {
        labels.insert(MEMORY_LABEL.to_owned(), limit.to_string());
    }
    let page_kib = skep_base::machine::page_bytes() >> 10;
    if page_kib != 4 {
        labels.insert(PAGE_SIZE_LABEL.to_owned(), format!("{page_kib}k"));
    }
    if skep_base::clock::is_restored(run_dir) {
        labels.insert(CLOCK_LABEL.to_owned(), CLOCK_UNSET.to_owned());
    }
    labels
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in bytes.
fn memory_limit(root: &Path, own: &str) -> Option<i64> {
    let limits = own.lines().filter_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return None,
        };
        let limits = Path::new(path.trim_start_matches('/'))
            .ancestors()
            .filter_map(|group| {
                let text = fs::read_to_string(root.join(group).join(file)).ok()?;
                text.trim().parse::<i64>().ok()
            });
        limits.min()
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_includes_ancestor_cgroups() {
        let root = std::env::temp_dir().join(format!("skep-cgroups-{}", std::process::id()));
        fs::create_dir_all(root.join("slice/unit")).unwrap();
        fs::write(root.join("slice/unit/memory.max"), "max\n").unwrap();
        assert_eq!(memory_limit(&root, "0::/slice/unit\n"), None);
        fs::write(root.join("slice/memory.max"), "4096\n").unwrap();
        assert_eq!(memory_limit(&root, "0::/slice/unit\n"), Some(4096));
        fs::remove_dir_all(root).unwrap();
    }
}
