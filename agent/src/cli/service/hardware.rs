//! Devices and privileged mode for services. Docker's API has no fields for them, so they are
//! stored as labels, which any client can set.

use super::super::convert::resources;
use super::super::exit::Outcome;
use super::super::flags::Flags;
use super::super::json::Value;
use skep_control::model::{DEVICES_LABEL, DeviceMapping, PRIVILEGED_LABEL};

/// Applies the device and privilege flags to a service's labels.
pub(super) fn label(flags: &Flags, labels: &mut Value) -> Outcome {
    if flags.changed("privileged") {
        match flags.bool("privileged") {
            true => labels.set(PRIVILEGED_LABEL, "true"),
            false => labels.remove(PRIVILEGED_LABEL),
        }
    }
    let gone = flags.list("device-rm");
    let added = [flags.list("device"), flags.list("device-add")].concat();
    if gone.is_empty() && added.is_empty() {
        return Ok(());
    }
    let before = labels.get(DEVICES_LABEL).map_or("", Value::str).to_owned();
    let mut devices: Vec<&str> = before.split(',').filter(|one| !one.is_empty()).collect();
    // An added device replaces an existing one with the same container path.
    let places: Vec<String> = added.iter().map(|one| place(one)).collect();
    devices.retain(|one| {
        let place = place(one);
        !gone.contains(&place) && !places.contains(&place)
    });
    for device in &added {
        resources::device(device)?;
        devices.push(device);
    }
    match devices.is_empty() {
        true => labels.remove(DEVICES_LABEL),
        false => labels.set(DEVICES_LABEL, devices.join(",")),
    }
    Ok(())
}

/// Returns a device's container path, which identifies it for replacement and removal.
fn place(device: &str) -> String {
    DeviceMapping::parse(device).map_or_else(|_| device.to_owned(), |of| of.path_in_container)
}
