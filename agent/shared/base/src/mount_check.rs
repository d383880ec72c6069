//! Checks whether the disk that should hold a path is mounted.
//!
//! Without its disk, a mount point is an empty directory on the SD card. A container would start on
//! it, and a later mount would hide its data.

use crate::files::resolve_symlinks;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::{Path, PathBuf};

/// The mount points that exist, and those that `/etc/fstab` lists.
pub struct Mounts {
    mounted: BTreeSet<PathBuf>,
    fstab: Vec<PathBuf>,
}

impl Mounts {
    pub fn read() -> Self {
        let points = |file: &str| parse_mount_points(&std::fs::read(file).unwrap_or_default());
        let entries = points("/etc/fstab").into_iter();
        Self {
            mounted: points("/proc/self/mounts").into_iter().collect(),
            fstab: entries.map(|point| resolve_symlinks(&point)).collect(),
        }
    }

    /// Returns the mount points that exist.
    pub fn points(&self) -> impl Iterator<Item = &Path> {
        self.mounted.iter().map(PathBuf::as_path)
    }

    pub fn is_mounted(&self, point: &Path) -> bool {
        point == Path::new("/") || self.mounted.contains(point)
    }

    /// Returns the mount point that a [`resolve_symlinks`] path is on now, unless that is `/`.
    pub fn mount_point_of<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        let point = path.ancestors().find(|point| self.is_mounted(point))?;
        point.parent().map(|_| point)
    }

    /// Returns a mount point above a [`resolve_symlinks`] path that is in `/etc/fstab` and not
    /// mounted.
    pub fn missing_mount(&self, path: &Path) -> Option<&Path> {
        let mut entries = self.fstab.iter().map(PathBuf::as_path);
        entries.find(|point| path.starts_with(point) && !self.is_mounted(point))
    }
}

/// Returns the second field of each line of a table in the format of fstab(5).
fn parse_mount_points(table: &[u8]) -> Vec<PathBuf> {
    let points = table.split(|byte| *byte == b'\n').filter_map(|line| {
        let mut fields = line
            .split(u8::is_ascii_whitespace)
            .filter(|field| !field.is_empty());
        fields.next().filter(|device| !device.starts_with(b"#"))?;
        fields.next().filter(|point| point.starts_with(b"/"))
    });
    points
        .map(|point| OsString::from_vec(unescape(point)).into())
        .collect()
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some((&first, rest)) = field.split_first() {
        let digits = rest.get(..3).filter(|_| first == b'\\');
        let escaped =
            digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(first));
        field = rest
            .get(if escaped.is_some() { 3 } else { 0 }..)
            .unwrap_or_default();
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_below_a_listed_disk_is_missing_until_that_is_mounted() {
        let fstab = b"# /dev/a /old ext4\n/dev/b / ext4\n/dev/c none swap\nLABEL=x  /mnt/my\\040disk ext4 nofail\n";
        let mut mounts = Mounts {
            mounted: BTreeSet::new(),
            fstab: parse_mount_points(fstab),
        };
        let disk = Path::new("/mnt/my disk");
        let below = Path::new("/mnt/my disk/data");
        assert_eq!(
            (mounts.missing_mount(below), mounts.mount_point_of(below)),
            (Some(disk), None)
        );
        for other in ["/mnt", "/mnt/my disk2", "/old/x"] {
            assert_eq!(mounts.missing_mount(Path::new(other)), None);
        }
        mounts.mounted.insert(disk.to_owned());
        assert_eq!(
            (mounts.missing_mount(below), mounts.mount_point_of(below)),
            (None, Some(disk))
        );
    }
}
