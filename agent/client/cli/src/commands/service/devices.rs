//! Devices and privileged mode for services. Docker's API has no fields for them, so they are
//! stored as labels, which any client can set.

use crate::args::flags::Flags;
use crate::opts::resources;
use skep_console::exit::CliResult;
use skep_model::{DEVICES_LABEL, DeviceMapping, Labels, PRIVILEGED_LABEL};

/// Applies `--privileged`, and the devices to add and to remove, to a service's labels.
pub(super) fn apply_labels(
    flags: &Flags,
    added: &[String],
    removed: &[String],
    labels: &mut Labels,
) -> CliResult {
    if flags.changed("privileged") {
        if flags.bool("privileged") {
            labels.insert(PRIVILEGED_LABEL.to_owned(), "true".to_owned())
        } else {
            labels.remove(PRIVILEGED_LABEL)
        };
    }
    if removed.is_empty() && added.is_empty() {
        return Ok(());
    }
    let before = labels.get(DEVICES_LABEL).cloned().unwrap_or_default();
    let mut devices: Vec<&str> = before
        .split(',')
        .filter(|entry| !entry.is_empty())
        .collect();
    // An added device replaces an existing one with the same container path.
    let added_paths: Vec<String> = added.iter().map(|entry| container_path(entry)).collect();
    devices.retain(|entry| {
        let path = container_path(entry);
        !removed.contains(&path) && !added_paths.contains(&path)
    });
    for device in added {
        resources::parse_device(device)?;
        devices.push(device);
    }
    if devices.is_empty() {
        labels.remove(DEVICES_LABEL)
    } else {
        labels.insert(DEVICES_LABEL.to_owned(), devices.join(","))
    };
    Ok(())
}

/// Returns a device's container path, which identifies it for replacement and removal.
fn container_path(device: &str) -> String {
    DeviceMapping::parse(device)
        .map_or_else(|_| device.to_owned(), |mapping| mapping.path_in_container)
}
