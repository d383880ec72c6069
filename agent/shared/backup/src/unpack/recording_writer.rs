//! Writes a recording, which is the form in which a node takes the volumes of a backup.

use super::recording::{
    Attributes, BLOCK_BYTES, Change, Epoch, PART_BYTES_MAX, Record, Request, VERSION,
};
use super::tree::Id;
use skep_tree::{Entry, Kind};
use std::io::{self, Write};

pub(crate) struct RecordingWriter<'a> {
    to: &'a mut dyn Write,
    /// The size of each file. It comes last, because the reader would otherwise open each file twice.
    sizes: Vec<FileSize>,
}

struct FileSize {
    volume: u8,
    id: Id,
    size: u64,
}

impl<'a> RecordingWriter<'a> {
    /// A volume's number is its place among the `names`, and the ID of its root is 0.
    pub(crate) fn begin<'n>(
        to: &'a mut dyn Write,
        names: impl Iterator<Item = &'n str>,
    ) -> io::Result<Self> {
        let mut writer = Self {
            to,
            sizes: Vec::new(),
        };
        writer.put(&Request::Version(VERSION), &[])?;
        writer.put(
            &Request::Hello(
                names
                    .map(|name| (name.to_owned(), Epoch::default()))
                    .collect(),
            ),
            &[],
        )?;
        Ok(writer)
    }

    fn put(&mut self, request: &Request, data: &[u8]) -> io::Result<()> {
        let message = postcard::to_vec(request).map_err(io::Error::other)?;
        let lengths = [message.len(), data.len()].map(|length| (length as u32).to_le_bytes());
        [lengths.as_flattened(), &message, data]
            .iter()
            .try_for_each(|part| self.to.write_all(part))
    }

    fn record(&mut self, volume: u8, record: Record) -> io::Result<()> {
        self.put(&Request::Change(volume, Change::Record(record)), &[])
    }

    pub(crate) fn add_inode(&mut self, volume: u8, id: Id, entry: &Entry) -> io::Result<()> {
        if entry.kind == Kind::File {
            self.sizes.push(FileSize {
                volume,
                id,
                size: entry.size,
            });
        }
        self.record(volume, Record::Attributes(id, Attributes::of(entry)))
    }

    pub(crate) fn link(
        &mut self,
        volume: u8,
        parent: Id,
        name: &[u8],
        child: Id,
    ) -> io::Result<()> {
        self.record(
            volume,
            Record::Link {
                parent,
                name: name.to_vec(),
                child,
            },
        )
    }

    /// `offset` is that of a block. Blocks of zeros are left out, so that they become holes.
    pub(crate) fn write(
        &mut self,
        volume: u8,
        id: Id,
        mut offset: u64,
        mut bytes: &[u8],
    ) -> io::Result<()> {
        let is_hole = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
        while !bytes.is_empty() {
            let mut blocks = bytes[..bytes.len().min(PART_BYTES_MAX)]
                .chunks(BLOCK_BYTES)
                .peekable();
            let is_skipped = blocks.peek().is_some_and(|block| is_hole(block));
            let run;
            (run, bytes) = bytes.split_at(
                blocks
                    .take_while(|block| is_hole(block) == is_skipped)
                    .map(<[u8]>::len)
                    .sum(),
            );
            if !is_skipped {
                self.put(&Request::Change(volume, Change::Write { id, offset }), run)?;
            }
            offset += run.len() as u64;
        }
        Ok(())
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        for FileSize { volume, id, size } in std::mem::take(&mut self.sizes) {
            self.record(
                volume,
                Record::State {
                    id,
                    identity: 0,
                    stamp: 0,
                    size,
                },
            )?;
        }
        self.put(&Request::Commit, &[])?;
        self.put(&Request::Done, &[])
    }
}
