//! The loop device behind a node's disk, and the limits on its speed.
//!
//! Invariant: a device stays attached for as long as it has a limit, also after a killed run. So no
//! other user of loop devices inherits the limit. A device is found by its backing file, which lets
//! the next run clean it up.

use crate::cleanup::ResourceName;
use crate::program::run;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A limit's file in cgroup v1's root, which applies to writeback too, and its key in cgroup v2.
type Limit = (&'static str, &'static str);

pub(crate) const READS: Limit = (
    "/sys/fs/cgroup/blkio/blkio.throttle.read_bps_device",
    "rbps",
);
pub(crate) const WRITES: Limit = (
    "/sys/fs/cgroup/blkio/blkio.throttle.write_bps_device",
    "wbps",
);
const V2_ROOT: &str = "/sys/fs/cgroup";
/// The unit of the kernel's block statistics, in bytes.
const SECTOR_BYTES: u64 = 512;

/// An attached loop device.
pub(crate) struct LoopDevice {
    /// For example `loop0`.
    pub(crate) name: String,
    /// The node's cgroup on cgroup v2, whose root has no limits.
    cgroup: PathBuf,
}

impl LoopDevice {
    /// Attaches a new sparse file in the node's directory.
    pub(crate) fn attach(owner: &ResourceName, megabytes: u64) -> Self {
        let image = backing_file(owner);
        let sized = fs::File::create_new(&image).and_then(|file| file.set_len(megabytes << 20));
        sized.expect("create the node's only disk image");
        run(Command::new("losetup").arg("--find").arg(image)).ok();
        Self::find(owner).expect("the image is attached")
    }

    /// Returns the node's device, if it has one.
    pub(crate) fn find(owner: &ResourceName) -> Option<Self> {
        let image = backing_file(owner).canonicalize().ok()?;
        let device = fs::read_dir("/sys/block").ok()?.flatten().find(|device| {
            let file = fs::read_to_string(device.path().join("loop/backing_file"));
            file.is_ok_and(|file| Path::new(file.trim_end()) == image)
        })?;
        Some(Self {
            name: device.file_name().into_string().ok()?,
            cgroup: Path::new(V2_ROOT).join(owner.cgroup()),
        })
    }

    pub(crate) fn path(&self) -> String {
        format!("/dev/{}", self.name)
    }

    /// Sets a limit. On cgroup v2 this holds for the node's cgroup, into which `agent` moves.
    pub(crate) fn throttle(
        &self,
        (v1_file, v2_key): Limit,
        bytes_per_second: u64,
        agent: Option<u32>,
    ) {
        let write = |path: &Path, text: &str| {
            fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        };
        let number = self.attribute("dev");
        if Path::new(v1_file).exists() {
            write(v1_file.as_ref(), &format!("{number} {bytes_per_second}"));
            return;
        }
        // Writeback is charged to a cgroup only if it has both controllers.
        let controllers = Path::new(V2_ROOT).join("cgroup.subtree_control");
        write(&controllers, "+io +memory");
        let leaf = self.cgroup.join("agent");
        fs::create_dir_all(&leaf).expect("create the agent's cgroup");
        let limit = format!("{number} {v2_key}={bytes_per_second}");
        write(&self.cgroup.join("io.max"), &limit);
        if let Some(pid) = agent {
            write(&leaf.join("cgroup.procs"), &pid.to_string());
        }
    }

    /// Removes the limits, if there are any. The requests that they held back proceed.
    pub(crate) fn unthrottle(&self) {
        let number = self.attribute("dev");
        for (v1_file, v2_key) in [READS, WRITES] {
            // Only one of the two files exists.
            drop(fs::write(v1_file, format!("{number} 0")));
            let limit = format!("{number} {v2_key}=max");
            drop(fs::write(self.cgroup.join("io.max"), limit));
        }
    }

    /// Returns the device's count of bytes written.
    pub(crate) fn written_bytes(&self) -> u64 {
        let stat = self.attribute("stat");
        let sectors = stat.split_whitespace().nth(6);
        let sectors = sectors.and_then(|word| word.parse::<u64>().ok());
        sectors.expect("the sectors written") * SECTOR_BYTES
    }

    /// Detaches the device as soon as nothing has it open.
    pub(crate) fn detach(self) {
        self.unthrottle();
        run(Command::new("losetup").args(["--detach", &self.path()]));
    }

    fn attribute(&self, name: &str) -> String {
        let text = fs::read_to_string(format!("/sys/block/{}/{name}", self.name));
        text.unwrap_or_default().trim().to_owned()
    }
}

fn backing_file(owner: &ResourceName) -> PathBuf {
    owner.dir().join("node-disk.img")
}
