//! Resource limits for processing one archive. The defaults are far above the needs of real images
//! and far below what would exhaust a node's disk or memory. Tests lower them.

/// Limits for one load. Exceeding one fails the load and discards its data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Entries in one layer's tar. Large Debian and Node images have 200,000.
    pub(crate) layer_entries_max: u64,
    /// Total bytes of file data that one layer may unpack to.
    pub(crate) layer_bytes_max: u64,
    /// Total bytes of the holes in one layer, which take neither space nor time. With a user ID near
    /// the maximum, `/var/log/lastlog` has over 1 TiB.
    pub(crate) layer_holes_max: u64,
    /// Maximum decompression ratio, enforced once the output exceeds `expansion_free_bytes`. Real
    /// layers stay under 20. A gzip bomb reaches 1,000, and a zstd bomb far more.
    pub(crate) expansion_max: u64,
    /// Bytes that any stream may decompress to regardless of its ratio, because small layers of
    /// zeros (such as a preallocated database) are legitimate. Also limits the total size of the
    /// holes in an outer archive.
    pub(crate) expansion_free_bytes: u64,
    /// Entries in the outer archive. Real ones have a few per layer.
    pub(crate) archive_entries_max: u64,
    /// Bytes of the outer archive, uncompressed.
    pub(crate) archive_bytes_max: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            layer_entries_max: 2_000_000,
            layer_bytes_max: 64 << 30,
            layer_holes_max: 4 << 40,
            expansion_max: 200,
            expansion_free_bytes: 512 << 20,
            archive_entries_max: 20_000,
            archive_bytes_max: 256 << 30,
        }
    }
}

/// Maximum number of path components of an entry. overlayfs, `rm -r` and this crate use one file
/// descriptor per level to walk a tree, and a process is often limited to 1,024.
pub(crate) const DEPTH_MAX: usize = 256;

/// Maximum length of an entry's name in bytes (the kernel's PATH_MAX).
pub(crate) const NAME_BYTES_MAX: usize = 4096;

/// Maximum bytes of directory names buffered so that their timestamps can be set at the end of a
/// layer. Further directories keep the time of unpacking.
pub(crate) const DEFERRED_BYTES_MAX: usize = 16 << 20;

/// Copy buffer size: large enough for flash storage, small enough for a node with little memory.
pub(crate) const COPY_BUFFER_BYTES: usize = 128 << 10;
