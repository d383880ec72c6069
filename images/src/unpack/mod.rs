//! One layer's tar, whatever it holds, becomes one folder and a verdict: the
//! digest of its uncompressed bytes and the size of its files. The folder is
//! the caller's to throw away when the verdict is an error. On the way the tar's
//! husk is written, if one is wanted.

mod blocks;
pub(crate) mod husk;
pub(crate) mod root;
pub(crate) mod share;
pub(crate) mod stream;
mod tree;

use crate::{
    compression::Decoder,
    digest::{Digest, HashingReader},
    error::Result,
    limits::Limits,
};
use husk::Draft;
use root::{Root, clean, join};
use share::Donors;
use std::{
    cell::{Cell, RefCell},
    io::{self, Read},
    path::{Path, PathBuf},
};
use stream::{Bounds, each_member, skip};
use tree::Tree;

/// What a layer turned out to be.
pub(crate) struct Unpacked {
    /// Digest of the uncompressed tar.
    pub(crate) diff_id: Digest,
    /// Bytes of its files.
    pub(crate) size: u64,
    /// What is to make the tar again of the folder; `None`: nothing does.
    pub(crate) husk: Option<Draft>,
}

/// Unpacks `blob` into the empty folder `into`. `below` are the folders of
/// the layers beneath, the nearest first. `husk` is where the tar's own bytes go, if
/// they are wanted. `progress` hears the bytes read.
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
            // The tar has less than the file.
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

/// Tells the contents of files from a tar's own bytes, as all of it passes.
struct Sieve {
    husk: RefCell<Option<Draft>>,
    /// What passes is being written to a file.
    is_content: Cell<bool>,
}

impl Sieve {
    fn pass(&self, bytes: &[u8]) {
        if !self.is_content.get() {
            self.tell(|husk| husk.keep(bytes));
        }
    }

    /// What has passed as content is the file's of that name now.
    fn leave_out(&self, name: &[u8], count: u64) -> Result<()> {
        if count > 0 {
            let path = join(&clean(name)?);
            self.tell(|husk| husk.leave_out(&path, count));
        }
        Ok(())
    }

    /// Without a husk the layer stays packed, too: no reason to fail.
    fn tell(&self, say: impl FnOnce(&mut Draft) -> io::Result<()>) {
        let mut husk = self.husk.borrow_mut();
        let told = husk.as_mut().map(say);
        if let Some(Err(error)) = told {
            log::info!("a layer stays packed as well: {error}");
            *husk = None;
        }
    }
}

/// A tar on its way through the sieve.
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

/// A member's body: whoever reads it makes a file of it.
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
