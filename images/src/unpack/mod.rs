//! Unpacks an untrusted layer tar into a directory, and computes the size of its files. Optionally
//! writes the tar-split metadata in the same pass. The caller must verify the tar's digest, and
//! delete the directory on error.
//!
//! `safe_root` confines paths to the directory, and `entry` creates the files. `apply` builds a
//! layer from these two, and `extract` uses them for `cp`.

mod apply;
pub(crate) mod dedup;
mod entry;
pub mod extract;
mod reflink;
pub(crate) mod safe_root;
pub(crate) mod tar_split;
pub(crate) mod verify;

use crate::chunked::ChunkList;
use crate::error::Result;
use crate::limits::Limits;
use crate::oci::digest::Digest;
use crate::tar_limits::{TarLimits, for_each_entry};
use apply::{Content, LayerWriter};
use dedup::DedupSources;
use safe_root::{RootDir, join_components, normalize_name};
use std::{
    cell::{Cell, RefCell},
    io::{self, Read},
    path::{Path, PathBuf},
};
use tar_split::TarSplitWriter;

/// The result of unpacking a layer.
pub(crate) struct UnpackedLayer {
    /// Total size of its files in bytes.
    pub(crate) size: u64,
    /// The tar-split metadata, or `None` if it was not requested or could not be written.
    pub(crate) tar_split: Option<TarSplitWriter>,
}

impl UnpackedLayer {
    /// Rebuilds the tar from the layer's directory and finishes the tar-split metadata. Drops the
    /// metadata unless the rebuilt tar matches `chunks`, the verified chunk list of the tar `diff_id`.
    pub(crate) fn finish_tar_split(&mut self, dir: &Path, diff_id: &Digest, chunks: &ChunkList) {
        if let Some(tar_split) = &mut self.tar_split
            && let Err(error) = tar_split.finish(dir, chunks)
        {
            log::info!("failed to rebuild layer {diff_id}, keeping its blob file: {error}");
            self.tar_split = None;
        }
    }
}

/// Reads the uncompressed `tar` to its end and unpacks it into the empty directory `dest`.
/// `lower_dirs` are the lower layers' directories, nearest first. `tar_split`, if given, receives
/// the tar-split metadata. `progress` is called before each entry and at the end.
pub(crate) fn unpack(
    tar: &mut dyn Read,
    dest: &Path,
    lower_dirs: &[PathBuf],
    dedup_sources: DedupSources,
    limits: Limits,
    tar_split: Option<TarSplitWriter>,
    progress: &mut dyn FnMut(),
) -> Result<UnpackedLayer> {
    let parents = lower_dirs
        .iter()
        .map(|path| RootDir::open(path))
        .collect::<Result<Vec<_>>>()?;
    let mut tree = LayerWriter::new(RootDir::open(dest)?, parents, dedup_sources)?;
    let bounds = TarLimits::of_layer(limits);
    let splitter = TarSplitter {
        tar_split: RefCell::new(tar_split),
        is_content: Cell::new(false),
    };
    let mut reader = SplitReader {
        inner: tar,
        splitter: &splitter,
    };
    for_each_entry(&mut reader, &bounds, &mut |member| {
        progress();
        if member.body.is_sparse() {
            // A sparse file's content differs from its data in the tar, so that data stays in the
            // tar-split metadata, in a form that every version reads.
            return tree.unpack_entry(&member.entry, Content::Sparse(&mut member.body));
        }
        let mut body = ContentReader {
            inner: &mut member.body,
            splitter: &splitter,
            count: 0,
        };
        let content = Content::Whole {
            offset: member.data_offset,
            body: &mut body,
        };
        tree.unpack_entry(&member.entry, content)?;
        splitter.record_file(&member.entry.path, body.count)
    })?;
    progress();
    Ok(UnpackedLayer {
        tar_split: splitter.tar_split.into_inner(),
        size: tree.finish()?,
    })
}

/// Separates file contents from the other bytes of a tar stream, and writes the latter as metadata.
struct TarSplitter {
    tar_split: RefCell<Option<TarSplitWriter>>,
    /// True while the bytes being read are file content.
    is_content: Cell<bool>,
}

impl TarSplitter {
    fn record_bytes(&self, bytes: &[u8]) {
        if !self.is_content.get() {
            self.with_writer(|tar_split| tar_split.write_literal(bytes));
        }
    }

    /// Records that the last `count` bytes were the content of the file `name`.
    fn record_file(&self, name: &[u8], count: u64) -> Result<()> {
        if count > 0 {
            let path = join_components(&normalize_name(name)?);
            self.with_writer(|tar_split| tar_split.write_file_ref(&path, count));
        }
        Ok(())
    }

    /// Applies `write` to the writer. An error only discards the metadata, so that the blob file is
    /// kept instead.
    fn with_writer(&self, write: impl FnOnce(&mut TarSplitWriter) -> io::Result<()>) {
        let mut tar_split = self.tar_split.borrow_mut();
        let result = tar_split.as_mut().map(write);
        if let Some(Err(error)) = result {
            log::info!(
                "failed to write the tar-split metadata of a layer, keeping its blob file: \
                 {error}"
            );
            *tar_split = None;
        }
    }
}

/// A reader that passes all bytes of the tar to the `TarSplitter`.
struct SplitReader<'a, R> {
    inner: R,
    splitter: &'a TarSplitter,
}

impl<R: Read> Read for SplitReader<'_, R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buf)?;
        self.splitter
            .record_bytes(buf.get(..count).unwrap_or_default());
        Ok(count)
    }
}

/// An entry's body. Bytes read through it count as file content.
struct ContentReader<'a> {
    inner: &'a mut dyn Read,
    splitter: &'a TarSplitter,
    count: u64,
}

impl Read for ContentReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.splitter.is_content.set(true);
        let read = self.inner.read(buf);
        self.splitter.is_content.set(false);
        let count = read?;
        self.count += count as u64;
        Ok(count)
    }
}
