//! Downloads a blob, and resumes where a transfer broke off. A node's store and a client's cache both
//! use it.

use crate::error::{Error, Kind, Result};
use crate::limits::COPY_BUFFER_BYTES;
use crate::oci::manifest::Descriptor;
use backon::{BackoffBuilder as _, ExponentialBuilder};
use std::io::{self, Read};
use std::time::Duration;

/// The pauses between attempts. A download fails after five in a row without progress.
const RETRIES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(500))
    .with_max_times(4);

/// Opens the remote blob at the given byte offset.
pub type OpenAt<'a> = dyn FnMut(u64) -> Result<Box<dyn Read>> + 'a;
/// Progress callback that receives the number of bytes stored so far. Returning an error aborts the
/// attempt.
pub type OnProgress<'a> = dyn FnMut(u64) -> Result<()> + 'a;

/// The file that has the start of a blob.
pub trait Sink {
    /// Returns the bytes that it has.
    fn count(&self) -> u64;
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
}

/// Downloads the rest of the blob, with retries. The caller verifies it.
pub fn download(
    sink: &mut dyn Sink,
    desc: &Descriptor,
    open: &mut OpenAt<'_>,
    on_progress: &mut OnProgress<'_>,
) -> Result<()> {
    let mut pauses = RETRIES.build();
    while sink.count() < desc.size {
        let before = sink.count();
        let result =
            open(before).and_then(|mut reader| append(sink, desc.size, &mut *reader, on_progress));
        if sink.count() > before {
            pauses = RETRIES.build();
        }
        let error = match result {
            Ok(()) if sink.count() == desc.size => break,
            Ok(()) => Error::internal("unexpected EOF"),
            Err(error) => error,
        };
        // Retry only transient errors. A rejection would just be repeated.
        let Some(pause) = pauses.next().filter(|_| error.kind == Kind::Internal) else {
            return Err(error);
        };
        log::info!("failed to download blob {}: {error}; retrying", desc.digest);
        std::thread::sleep(pause);
    }
    Ok(())
}

/// Appends all that `reader` has to a blob of `size` bytes.
pub fn append(
    sink: &mut dyn Sink,
    size: u64,
    reader: &mut dyn Read,
    on_progress: &mut OnProgress<'_>,
) -> Result<()> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        let count = match reader.read(&mut buffer) {
            Ok(count) => count,
            // A failure of the peer or the network is `Internal`, so it is retried.
            Err(e) => return Err(Error::internal(Error::from(e).message)),
        };
        let bytes = buffer.get(..count).unwrap_or_default();
        if bytes.is_empty() {
            return Ok(());
        }
        if sink.count() + count as u64 > size {
            return Err(Error::invalid(format!(
                "received more than the {size} bytes that its manifest specifies"
            )));
        }
        // A write error such as a full disk is `Conflict`, so it is not retried.
        let written = sink.append(bytes);
        written.map_err(|e| Error::conflict(Error::from(e).message))?;
        on_progress(sink.count())?;
    }
}
