//! An OS release on this computer, as a directory or as a bundle.

pub mod bundle;
pub mod directory;

use skep_model::os::OsRelease;
use std::io::Read;

/// An OS release, with the archive of its packages.
pub struct Loaded {
    pub release: OsRelease,
    pub packages: Option<Box<dyn Read + Send>>,
}
