//! Translates block I/O weights and throttles into cgroup file writes.
//!
//! They are not part of the runtime spec, because libcontainer fails to start a container if the
//! kernel lacks one of the files, as it does without the BFQ scheduler.

use crate::inputs::Device;
use skep_base::error::{Error, Result};
use skep_model::{HostConfig, ThrottleDevice};
use std::path::Path;

/// One block I/O limit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskLimit {
    /// Docker's name for it.
    pub name: &'static str,
    /// Alternative cgroup files and their values. The first write that succeeds is enough.
    pub files: Vec<(&'static str, String)>,
}

/// Returns the block I/O limits that `host` requests.
///
/// # Errors
/// Fails if a device path is not in `devices`.
pub fn disk_limits(
    host: &HostConfig,
    devices: &[Device],
    cgroup_v2: bool,
) -> Result<Vec<DiskLimit>> {
    let mut limits = Vec::new();
    if host.blkio_weight > 0 {
        let files = weight_files("", host.blkio_weight, cgroup_v2);
        let name = "Block I/O weight";
        limits.push(DiskLimit { name, files });
    }
    for entry in &host.blkio_weight_device {
        let device = format!("{} ", device_numbers(&entry.path, devices)?);
        let files = weight_files(&device, entry.weight, cgroup_v2);
        let name = "Block I/O weight_device";
        limits.push(DiskLimit { name, files });
    }
    let read = "blkio.throttle.read_bps_device";
    let write = "blkio.throttle.write_bps_device";
    let reads = "blkio.throttle.read_iops_device";
    let writes = "blkio.throttle.write_iops_device";
    let throttles: [(_, _, &[ThrottleDevice]); 4] = [
        (read, "rbps", &host.blkio_device_read_bps),
        (write, "wbps", &host.blkio_device_write_bps),
        (reads, "riops", &host.blkio_device_read_iops),
        (writes, "wiops", &host.blkio_device_write_iops),
    ];
    for (file, key, entries) in throttles {
        for entry in entries {
            let device = device_numbers(&entry.path, devices)?;
            let rate = entry.rate;
            let file = if cgroup_v2 {
                ("io.max", format!("{device} {key}={rate}"))
            } else {
                (file, format!("{device} {rate}"))
            };
            let name = "Block I/O throttling";
            let files = vec![file];
            limits.push(DiskLimit { name, files });
        }
    }
    Ok(limits)
}

/// Returns the files for a weight. `device` is `MAJOR:MINOR` followed by a space, or empty for all
/// devices.
fn weight_files(device: &str, weight: u16, cgroup_v2: bool) -> Vec<(&'static str, String)> {
    let plain = format!("{device}{weight}");
    if cgroup_v2 {
        // Scale Docker's range of 10 to 1000 to `io.weight`'s range of 1 to 10000.
        let scaled = 1 + u32::from(weight).saturating_sub(10) * 9999 / 990;
        let scaled = format!("{device}{scaled}");
        return vec![("io.bfq.weight", plain), ("io.weight", scaled)];
    }
    let files = match device {
        "" => ["blkio.weight", "blkio.bfq.weight"],
        _ => ["blkio.weight_device", "blkio.bfq.weight_device"],
    };
    files.map(|file| (file, plain.clone())).into()
}

fn device_numbers(path: &str, devices: &[Device]) -> Result<String> {
    let device = devices.iter().find(|d| d.host == Path::new(path));
    let device = device.ok_or_else(|| Error::invalid(format!("no such device: \"{path}\"")))?;
    Ok(format!("{}:{}", device.major, device.minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttles_name_their_device_by_number() {
        let mut host = HostConfig::default();
        host.blkio_device_read_bps.push(ThrottleDevice {
            path: "/dev/sda".to_owned(),
            rate: 1024,
        });
        let error = disk_limits(&host, &[], true).unwrap_err();
        assert_eq!(error.message, "no such device: \"/dev/sda\"");
        let devices = [Device {
            host: "/dev/sda".into(),
            block: true,
            major: 8,
            ..Device::default()
        }];
        for (cgroup_v2, file, text) in [
            (true, "io.max", "8:0 rbps=1024"),
            (false, "blkio.throttle.read_bps_device", "8:0 1024"),
        ] {
            let limits = disk_limits(&host, &devices, cgroup_v2).unwrap();
            assert_eq!(limits[0].files, [(file, text.to_owned())]);
        }
    }

    #[test]
    fn weight_lists_a_file_for_each_io_scheduler() {
        let host = HostConfig {
            blkio_weight: 1000,
            ..HostConfig::default()
        };
        let files = |cgroup_v2| disk_limits(&host, &[], cgroup_v2).unwrap().remove(0).files;
        let text = |text: &str| text.to_owned();
        assert_eq!(
            files(true),
            [
                ("io.bfq.weight", text("1000")),
                ("io.weight", text("10000"))
            ]
        );
        assert_eq!(
            files(false),
            [
                ("blkio.weight", text("1000")),
                ("blkio.bfq.weight", text("1000"))
            ]
        );
    }
}
