//! Access to a container's root file system: `cp`, `export` and `diff`.

pub(crate) mod archive;
mod diff;
mod extract;
pub(crate) mod rootfs;
