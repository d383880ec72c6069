//! The *own files* of a lasting container are those that it has written outside its mounts. A backup has them as a
//! volume. A restore creates that volume, and the next container to start in the slot takes its files.

/// The label of that volume that has the container's image.
pub const OWN_FILES_IMAGE_LABEL: &str = "skep.image";
const SUFFIX: &str = ".own-files";

/// The slot of a service, to which some own files belong. That of a global service is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OwnFiles<'a> {
    pub service: &'a str,
    pub slot: u64,
}

impl<'a> OwnFiles<'a> {
    /// Returns `None` unless the volume has own files.
    pub fn of(volume: &'a str) -> Option<Self> {
        let (service, slot) = volume.strip_suffix(SUFFIX)?.rsplit_once('.')?;
        let slot = slot.parse().ok().filter(|_| !volume.starts_with('/'))?;
        Some(Self { service, slot })
    }

    pub fn volume(self) -> String {
        format!("{}.{}{SUFFIX}", self.service, self.slot)
    }
}
