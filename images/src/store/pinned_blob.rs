//! A blob that belongs to no image, such as a release archive. While it is pinned, other nodes can
//! fetch it like a layer.

use super::{Blob, Lease, Store, StoreInner};
use crate::error::Result;
use crate::oci::digest::Digest;
use std::io::Read;
use std::sync::Arc;

/// Protects a blob from garbage collection. Dropping the last pin removes the blob, and blocks.
pub struct PinnedBlob {
    inner: Arc<StoreInner>,
    lease: Lease,
    digest: Digest,
}

impl Store {
    /// Pins a blob, which need not be stored yet.
    #[must_use]
    pub fn pin_blob(&self, digest: Digest) -> PinnedBlob {
        let mut lease = Lease::new(&self.inner);
        lease.own(digest);
        PinnedBlob {
            inner: Arc::clone(&self.inner),
            lease,
            digest,
        }
    }
}

impl PinnedBlob {
    /// Stores the blob. It does not survive a restart.
    ///
    /// # Errors
    /// Fails if the bytes do not match the digest, or cannot be read or written.
    pub fn write(&mut self, reader: &mut dyn Read) -> Result<()> {
        self.lease.write(reader, Some(self.digest)).map(drop)
    }

    /// # Errors
    /// Fails if the blob is not stored.
    pub fn open(&self) -> Result<Blob> {
        self.inner.blobs.reader(&self.digest)
    }
}

impl Drop for PinnedBlob {
    fn drop(&mut self) {
        // A fetch keeps its layers for an image that, in this case, never comes. If this write
        // fails, garbage collection removes the blob later.
        let _ = self
            .inner
            .commit(|table, _| table.retry_blobs.remove(&self.digest));
    }
}
