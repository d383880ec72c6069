//! Unpacks an untrusted layer tar into a directory, and computes its diff ID and the size of its
//! files. Optionally writes the tar-split metadata (husk) in the same pass. On error, the caller
//! must delete the directory.

pub(crate) mod dedup;
mod reflink;
pub(crate) mod root;
pub(crate) mod stream;
pub(crate) mod tar_split;
mod tree;

use crate::{
    compression::Decoder,
    digest::{Digest, HashingReader},
    error::Result,
    limits::Limits,
};
use dedup::Donors;
use root::{Root, clean, join};
use std::{
    cell::{Cell, RefCell},
    io::{self, Read},
    path::{Path, PathBuf},
};
use stream::{Bounds, each_member, skip};
use tar_split::Draft;
use tree::Tree;

/// The result of unpacking a layer.
pub(crate) struct Unpacked {
    /// Digest of the uncompressed tar.
    pub(crate) diff_id: Digest,
    /// Total size of its files in bytes.
    pub(crate) size: u64,
    /// The tar-split metadata, or `None` if it was not requested or could not be written.
    pub(crate) husk: Option<Draft>,
}

/// Unpacks `blob` into the empty directory `into`. `below` are the lower layers' directories,
/// nearest first. `husk`, if given, receives the tar-split metadata. `progress` receives the number
/// of blob bytes read.
pub(crate) fn unpack(
    blob: impl Read,
    into: &Path,
    below: &[PathBuf],
    donors: Donors,
    limits: Limits,
    husk: Option<Draft>,
    progress: &mut dyn FnMut(u64),
) -> Result<Unpacked> {
    let parents = below
        .iter()
        .map(|path| Root::open(path))
        .collect::<Result<Vec<_>>>()?;
    let mut tree = Tree::new(Root::open(into)?, parents, donors)?;
    let decoder = Decoder::new(blob, limits)?;
    let read = decoder.read_count();
    let mut bytes = HashingReader::new(decoder);
    let bounds = Bounds {
        entries_max: limits.layer_entries_max,
        bytes_max: limits.layer_bytes_max,
        holes_max: limits.expansion_free_bytes,
    };
    let sieve = Sieve {
        husk: RefCell::new(husk),
        is_content: Cell::new(false),
    };
    let mut sifted = Sifted {
        from: &mut bytes,
        sieve: &sieve,
    };
    each_member(&mut sifted, &bounds, &mut |member, body| {
        progress(read.get());
        if member.kind.is_gnu_sparse() {
            // A sparse file's content differs from its data in the tar, so that data stays in the
            // husk.
            return tree.add(member, body);
        }
        let mut content = Content {
            from: body,
            sieve: &sieve,
            count: 0,
        };
        tree.add(member, &mut content)?;
        sieve.leave_out(&member.name, content.count)
    })?;
    skip(&mut sifted)?;
    progress(read.get());
    let (diff_id, _) = bytes.finish();
    Ok(Unpacked {
        diff_id,
        husk: sieve.husk.into_inner(),
        size: tree.finish()?,
    })
}

/// Separates file contents from the other bytes of a tar stream, and writes the latter to the husk.
struct Sieve {
    husk: RefCell<Option<Draft>>,
    /// True while the bytes being read are file content.
    is_content: Cell<bool>,
}

impl Sieve {
    fn pass(&self, bytes: &[u8]) {
        if !self.is_content.get() {
            self.tell(|husk| husk.keep(bytes));
        }
    }

    /// Records that the last `count` bytes were the content of the file `name`.
    fn leave_out(&self, name: &[u8], count: u64) -> Result<()> {
        if count > 0 {
            let path = join(&clean(name)?);
            self.tell(|husk| husk.leave_out(&path, count));
        }
        Ok(())
    }

    /// Applies `say` to the husk. An error only discards the husk, so that the blob file is kept
    /// instead.
    fn tell(&self, say: impl FnOnce(&mut Draft) -> io::Result<()>) {
        let mut husk = self.husk.borrow_mut();
        let told = husk.as_mut().map(say);
        if let Some(Err(error)) = told {
            log::info!(
                "failed to write the tar-split metadata of a layer, keeping its blob file: \
                 {error}"
            );
            *husk = None;
        }
    }
}

/// A reader that passes all bytes of the tar to the `Sieve`.
struct Sifted<'a, R> {
    from: R,
    sieve: &'a Sieve,
}

impl<R: Read> Read for Sifted<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.from.read(buf)?;
        self.sieve.pass(buf.get(..count).unwrap_or_default());
        Ok(count)
    }
}

/// An entry's body. Bytes read through it count as file content.
struct Content<'a> {
    from: &'a mut dyn Read,
    sieve: &'a Sieve,
    count: u64,
}

impl Read for Content<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.sieve.is_content.set(true);
        let read = self.from.read(buf);
        self.sieve.is_content.set(false);
        let count = read?;
        self.count += count as u64;
        Ok(count)
    }
}
