//! Turns a recording into a tar archive. A recording may change any file until its end, so the content of all files
//! waits in one temporary file, the *spool*.

use super::invalid;
use super::metadata::Created;
use super::recording::{self, BLOCK_BYTES};
use super::tree::{FileState, Id, Leaf, Store};
use skep_tree::{Entry, Format, Kind, TarWriter};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;

/// Writes the only volume of a recording as a PAX archive. `spool` must be empty.
pub fn recording_to_tar(
    input: &mut dyn Read,
    spool: impl Read + Write + Seek,
    output: impl Write,
) -> io::Result<()> {
    let mut archive = Some(Archive {
        spool,
        spool_bytes: 0,
        extents: BTreeMap::new(),
        sparse: HashSet::new(),
        first_names: HashMap::new(),
        tar: TarWriter::new(output, Format::Pax),
    });
    let mut trees = recording::read(input, &mut |_| {
        archive
            .take()
            .ok_or_else(|| invalid("the recording has several volumes"))
    })?;
    let (_, tree) = trees
        .pop()
        .ok_or_else(|| invalid("the recording has no volume"))?;
    let (_, archive) = tree.build()?;
    archive.tar.finish().map(drop)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    file: Id,
    offset: u64,
}

/// Some bytes of a file that lie in a row in the spool.
#[derive(Clone, Copy)]
struct Extent {
    spool_offset: u64,
    length: u64,
}

/// By their starts. No two overlap, and a file has zeros where it has none.
type Extents = BTreeMap<Position, Extent>;

/// Returns the rest of the extent that has this position, or else the file's next one, with its offset in the file.
fn extent_from(extents: &Extents, from: Position) -> Option<(u64, Extent)> {
    if let Some((start, extent)) = extents.range(..=from).next_back()
        && start.file == from.file
        && let skipped = from.offset - start.offset
        && skipped < extent.length
    {
        let rest = Extent {
            spool_offset: extent.spool_offset + skipped,
            length: extent.length - skipped,
        };
        return Some((from.offset, rest));
    }
    let (start, extent) = extents.range(from..).next()?;
    (start.file == from.file).then_some((start.offset, *extent))
}

/// Returns the first range of whole blocks in which a file has data. GNU tar misreads a part of a block.
fn data_in(extents: &Extents, file: Id, range: Range<u64>) -> Option<Range<u64>> {
    const BLOCK: u64 = BLOCK_BYTES as u64;
    let next = |offset| extent_from(extents, Position { file, offset });
    let (first, _) = next(range.start)?;
    let start = first - first % BLOCK;
    let mut end = start;
    while let Some((offset, extent)) = next(end).filter(|(offset, _)| *offset < end + BLOCK) {
        end = (offset + extent.length).next_multiple_of(BLOCK);
    }
    Some(start..end.min(range.end))
}

struct Archive<S, W> {
    spool: S,
    spool_bytes: u64,
    extents: Extents,
    /// Only these keep their holes, because the zeros of a preallocated file must stay allocated.
    sparse: HashSet<Id>,
    /// The path of each inode that has further names to come.
    first_names: HashMap<Id, Vec<u8>>,
    tar: TarWriter<W>,
}

impl<S: Read + Write + Seek, W: Write> Archive<S, W> {
    /// Gives bytes that no extent has a place at the end of the spool, and returns that.
    fn allocate(&mut self, position: Position, length: u64) -> u64 {
        let spool_offset = self.spool_bytes;
        self.spool_bytes += length;
        // A large file then needs one extent, and not one for each frame.
        if let Some((start, last)) = self.extents.range_mut(..position).next_back()
            && start.file == position.file
            && start.offset + last.length == position.offset
            && last.spool_offset + last.length == spool_offset
        {
            last.length += length;
        } else {
            let extent = Extent {
                spool_offset,
                length,
            };
            self.extents.insert(position, extent);
        }
        spool_offset
    }

    fn truncate(&mut self, file: Id, size: u64) {
        let at = |offset| Position { file, offset };
        self.extents
            .extract_if(at(size)..=at(u64::MAX), |_, _| true)
            .for_each(drop);
        if let Some((start, last)) = self.extents.range_mut(at(0)..at(size)).next_back() {
            last.length = last.length.min(size - start.offset);
        }
    }

    fn append_file(&mut self, file: Id, entry: &Entry) -> io::Result<()> {
        let mut content = Content {
            spool: &mut self.spool,
            extents: &self.extents,
            position: Position { file, offset: 0 },
        };
        if self.sparse.contains(&file) {
            let find_data = |range| Ok(data_in(&self.extents, file, range));
            self.tar.append_extents(entry, &mut content, &find_data)
        } else {
            self.tar.append(entry, content)
        }
    }

    /// Returns the directory's path, which ends with a slash.
    fn append_directory(&mut self, path: Vec<u8>, entry: &Entry) -> io::Result<Vec<u8>> {
        let entry = as_member(path, entry);
        self.tar.append(&entry, io::empty())?;
        Ok(entry.path)
    }
}

fn as_member(path: Vec<u8>, entry: &Entry) -> Entry {
    let is_device = matches!(entry.kind, Kind::CharDevice | Kind::BlockDevice);
    Entry {
        path,
        device: entry.device.filter(|_| is_device),
        ..entry.clone()
    }
}

impl<S: Read + Write + Seek, W: Write> Store for Archive<S, W> {
    /// Its path.
    type Directory = Vec<u8>;

    fn write(&mut self, file: Id, mut offset: u64, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let position = Position { file, offset };
            let left = bytes.len() as u64;
            let (spool_offset, length) = match extent_from(&self.extents, position) {
                Some((start, extent)) if start == offset => {
                    (extent.spool_offset, left.min(extent.length))
                }
                next => {
                    let length = next.map_or(left, |(start, _)| left.min(start - offset));
                    (self.allocate(position, length), length)
                }
            };
            let (part, rest) = bytes.split_at(length as usize);
            self.spool.seek(SeekFrom::Start(spool_offset))?;
            self.spool.write_all(part)?;
            bytes = rest;
            offset += length;
        }
        Ok(())
    }

    fn set_state(&mut self, id: Id, state: FileState, _: u64) -> io::Result<()> {
        self.truncate(id, state.size);
        Ok(())
    }

    fn keep_holes(&mut self, id: Id) {
        self.sparse.insert(id);
    }

    fn remove(&mut self, id: Id, _: u64) -> io::Result<()> {
        self.truncate(id, 0);
        self.sparse.remove(&id);
        Ok(())
    }

    fn enter_root(&mut self, entry: &Entry) -> io::Result<Vec<u8>> {
        self.append_directory(b"./".to_vec(), entry)
    }

    fn enter(&mut self, parent: &Vec<u8>, name: &[u8], entry: &Entry) -> io::Result<Vec<u8>> {
        self.append_directory([parent, name, b"/"].concat(), entry)
    }

    fn add(&mut self, directory: &mut Vec<u8>, leaf: &Leaf<'_>) -> io::Result<Created> {
        // A socket is dead without the process that has made it.
        if leaf.entry.kind == Kind::Socket {
            return Ok(Created::Whole);
        }
        let mut entry = as_member([directory, leaf.name].concat(), leaf.entry);
        if let Some(first) = self.first_names.get(&leaf.id) {
            entry.kind = Kind::HardLink;
            entry.link.clone_from(first);
            entry.size = 0;
        } else if !leaf.is_last_name {
            self.first_names.insert(leaf.id, entry.path.clone());
        }
        match entry.kind {
            Kind::File => self.append_file(leaf.id, &entry)?,
            _ => self.tar.append(&entry, io::empty())?,
        }
        Ok(Created::Whole)
    }

    fn leave(
        &mut self,
        _: Vec<u8>,
        _: &[u8],
        _: &Entry,
        _: Option<&mut Vec<u8>>,
    ) -> io::Result<Created> {
        Ok(Created::Whole)
    }
}

/// One file's bytes, and endless zeros after them.
struct Content<'a, S> {
    spool: &'a mut S,
    extents: &'a Extents,
    position: Position,
}

impl<S: Read + Seek> Read for Content<'_, S> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = self.position.offset;
        let wanted = buffer.len() as u64;
        let count = match extent_from(self.extents, self.position) {
            Some((start, extent)) if start == offset => {
                self.spool.seek(SeekFrom::Start(extent.spool_offset))?;
                self.spool
                    .read(&mut buffer[..wanted.min(extent.length) as usize])?
            }
            next => {
                let count = next.map_or(wanted, |(start, _)| wanted.min(start - offset)) as usize;
                buffer[..count].fill(0);
                count
            }
        };
        self.position.offset += count as u64;
        Ok(count)
    }
}

impl<S> Seek for Content<'_, S> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let SeekFrom::Start(offset) = to else {
            return Err(io::ErrorKind::Unsupported.into());
        };
        self.position.offset = offset;
        Ok(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_tree::TarReader;
    use std::io::Cursor;

    #[test]
    fn a_file_has_what_was_written_last_at_each_offset() {
        let mut seed = 7_u64;
        let mut random = |limit: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            (seed >> 33) % limit
        };
        for round in 0..200 {
            let mut output = Vec::new();
            let mut archive = Archive {
                spool: Cursor::new(Vec::new()),
                spool_bytes: 0,
                extents: BTreeMap::new(),
                sparse: HashSet::from([1]),
                first_names: HashMap::new(),
                tar: TarWriter::new(&mut output, Format::Pax),
            };
            let mut files = [Vec::new(), Vec::new(), Vec::new()];
            for byte in 1..=round % 30 {
                let id = random(3) as Id;
                let file = &mut files[id as usize];
                let offset = random(60_000) as usize;
                if random(4) == 0 {
                    file.resize(offset, 0);
                    archive.truncate(id, offset as u64);
                } else {
                    let end = offset + random(9_000) as usize + 1;
                    file.resize(end.max(file.len()), 0);
                    file[offset..end].fill(byte);
                    archive
                        .write(id, offset as u64, &file[offset..end])
                        .unwrap();
                }
            }
            for (id, file) in (0..).zip(&files) {
                let entry = Entry::file("file", file.len() as u64);
                archive.append_file(id, &entry).unwrap();
            }
            archive.tar.finish().unwrap();

            let mut tar = TarReader::strict(&output[..]);
            for file in &files {
                let mut member = tar.next_member().unwrap().unwrap();
                let mut content = vec![0; member.entry.size as usize];
                let copy = |offset: u64, bytes: &[u8]| {
                    content[offset as usize..][..bytes.len()].copy_from_slice(bytes);
                    Ok(())
                };
                member.body.for_each_data(copy).unwrap();
                assert!(content == *file, "round {round}");
            }
        }
    }
}
