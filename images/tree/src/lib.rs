//! File trees and their tar archives. Every tar that skep reads or writes passes this crate.
//!
//! | module | job |
//! |---|---|
//! | `entry` | the metadata of one name in a tree |
//! | `reader`, `body` | decode an untrusted tar with bounded memory |
//! | `writer` | encodes a tar, in four formats |
//! | `pax`, `acl` | the records of a PAX header, and the text form of ACLs in them |
//! | `walk`, `inode`, `links` | read a tree that a container may be changing |
//! | `holes` | finds and copies the data of a sparse file |
//! | `ctime` | when a timestamp proves that a file has not changed |
//! | `create` | creates an entry, and sets its metadata |
//! | `writeback` | bounds the dirty data of bulk writes |
//! | `flock` | waits for the lock that keeps other processes out of a tree |
//!
//! Reading and writing a tar is portable, and the rest needs Linux. All calls block.

mod acl;
mod body;
#[cfg(target_os = "linux")]
mod create;
#[cfg(target_os = "linux")]
pub mod ctime;
mod entry;
#[cfg(target_os = "linux")]
mod flock;
mod holes;
#[cfg(target_os = "linux")]
mod inode;
#[cfg(target_os = "linux")]
mod links;
mod pax;
mod reader;
#[cfg(target_os = "linux")]
mod walk;
#[cfg(target_os = "linux")]
mod writeback;
mod writer;

pub use body::Body;
#[cfg(target_os = "linux")]
pub use create::{Unsupported, create_special, remove_xattrs, set_metadata};
pub use entry::{Device, Entry, Kind, Time, Xattr, tar_path};
#[cfg(target_os = "linux")]
pub use flock::lock_file;
#[cfg(target_os = "linux")]
pub use holes::copy_sparse;
pub use holes::next_data;
#[cfg(target_os = "linux")]
pub use inode::Inode;
#[cfg(target_os = "linux")]
pub use links::HardLinks;
pub use reader::{Member, RawHeader, TarReader};
#[cfg(target_os = "linux")]
pub use walk::{Found, Order, WalkError, each_name, walk};
#[cfg(target_os = "linux")]
pub use writeback::Writeback;
pub use writer::{Format, TarWriter};

use std::io;

/// A tar consists of blocks of this size.
pub const BLOCK_BYTES: u64 = 512;
/// The size of one read or write of a file's content.
pub const BUFFER_BYTES: usize = 128 << 10;
/// Maximum extents (ranges of data) of a sparse file in a tar. Each takes 16 bytes of memory.
const EXTENTS_MAX: usize = 1 << 18;

/// Adds a file's name to an error.
pub fn at(path: &[u8], error: &io::Error) -> io::Error {
    let path = String::from_utf8_lossy(path);
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
