//! What the frames of a backup of version 3 hold: an index, the volumes, and then the images.
//!
//! ```text
//!   INDEX                             an `Index` as JSON
//!   (BEGIN DATA* (END | ABANDON))*    a `Section` as JSON, and its content
//! ```
//! Each piece is its kind in one byte, its length in four big-endian bytes, and that many bytes. So
//! the writer needs no section's length, and can give one up halfway. The frames mark the end.

use crate::stream::{FrameReader, FrameWriter};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_model::backup::SavedVolume;
use skep_model::identity::DataCopy;
use skep_types::backup::{Omission, VOLUME_LIST_BYTES_MAX};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};

const INDEX: u8 = 1;
const BEGIN: u8 = 2;
const DATA: u8 = 3;
const END: u8 = 4;
const ABANDON: u8 = 5;

/// Maximum size of a piece. The index is the largest.
const PIECE_BYTES_MAX: usize = VOLUME_LIST_BYTES_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Index {
    /// A volume's number is its place here. One without a complete section could not be had.
    pub volumes: Vec<SavedVolume>,
    pub has_images: bool,
    /// Its only images are those that hold the packed files of projects.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_only_project_files: bool,
    /// It has the paths that services bind. A backup of a swarm before 0.4.0 lacks them.
    pub has_paths: bool,
    /// What the backup was known to lack before its first section, apart from whole volumes.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<String>,
    /// What it leaves out although it is complete. A backup before 0.5.0 names nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub omissions: Vec<Omission>,
    /// The identities of the volumes, by their numbers. A backup before 0.5.0 has none.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub copies: BTreeMap<usize, DataCopy>,
}

impl Index {
    /// Returns the volumes as a node gets them in a restore: each with its identity.
    pub fn identified_volumes(&self) -> Vec<SavedVolume> {
        let mut volumes = self.volumes.clone();
        for (number, saved) in volumes.iter_mut().enumerate() {
            let copy = self.copies.get(&number);
            saved.identity = copy.and_then(|copy| copy.identity.clone());
        }
        volumes
    }

    /// Returns the directory of each volume, in a snapshot and in an extracted backup.
    pub fn directories(&self) -> Vec<String> {
        let mut all: Vec<String> = Vec::new();
        for (number, volume) in self.volumes.iter().enumerate() {
            let kind = if volume.bound.is_some() {
                "paths"
            } else {
                "volumes"
            };
            let mut relative = format!("{kind}/{}", file_name(volume.title()));
            let namesakes = self
                .volumes
                .iter()
                .filter(|other| other.title() == volume.title());
            if namesakes.count() > 1 {
                relative += &format!(".from-{}", file_name(&volume.hostname));
            }
            while all
                .iter()
                .any(|taken| taken.eq_ignore_ascii_case(&relative))
            {
                relative += &format!(".{number}");
            }
            all.push(relative);
        }
        all
    }
}

/// Returns a name that every file system takes, and that is no `..`.
pub fn file_name(title: &str) -> String {
    const CHARS_MAX: usize = 150;
    let trimmed = title.trim_start_matches(['/', '.']).chars().take(CHARS_MAX);
    let plain = |letter: char| {
        if letter.is_ascii_alphanumeric() || ".-".contains(letter) {
            letter
        } else {
            '_'
        }
    };
    Some(trimmed.map(plain).collect::<String>())
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| "_".to_owned())
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Section {
    /// One instant of the volumes with these numbers, as the stream of a replication round.
    Recording(Vec<usize>),
    /// The export of the volume with this number.
    Tar(usize),
    /// An image archive.
    Images,
}

impl Section {
    /// Returns the numbers of its volumes.
    pub fn numbers(&self) -> &[usize] {
        match self {
            Self::Recording(numbers) => numbers,
            Self::Tar(number) => std::slice::from_ref(number),
            Self::Images => &[],
        }
    }
}

/// Sections in their order. `read` yields the current one, and fails at the end of one that was
/// abandoned.
pub trait Sections: Read + Send {
    /// Skips to the next section. Returns `None` at the end of a complete backup.
    fn next_section(&mut self) -> io::Result<Option<Section>>;
    /// Reads to the end of the section. Returns false if its writer abandoned it.
    fn skip_rest(&mut self) -> io::Result<bool>;
}

/// Its `write` adds to the section that has begun.
pub struct SectionWriter<W> {
    to: FrameWriter<W>,
}

impl<W: Write> SectionWriter<W> {
    pub fn new(to: FrameWriter<W>, index: &Index) -> io::Result<Self> {
        let mut writer = Self { to };
        writer.write_piece(INDEX, &serde_json::to_vec(index)?)?;
        Ok(writer)
    }

    pub fn begin(&mut self, section: &Section) -> io::Result<()> {
        self.write_piece(BEGIN, &serde_json::to_vec(section)?)
    }

    pub fn end(&mut self) -> io::Result<()> {
        self.write_piece(END, &[])
    }

    /// Ends a section that a restore must not use.
    pub fn abandon(&mut self) -> io::Result<()> {
        self.write_piece(ABANDON, &[])
    }

    pub fn finish(self) -> io::Result<()> {
        self.to.finish()
    }

    fn write_piece(&mut self, kind: u8, bytes: &[u8]) -> io::Result<()> {
        if bytes.len() > PIECE_BYTES_MAX {
            return Err(io::Error::other(
                "the list of the volumes and their labels is too long: remove unused volumes",
            ));
        }
        self.to.write_all(&[kind])?;
        self.to.write_all(&(bytes.len() as u32).to_be_bytes())?;
        self.to.write_all(bytes)
    }
}

impl<W: Write> Write for SectionWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = bytes.len().min(PIECE_BYTES_MAX);
        self.write_piece(DATA, &bytes[..count]).map(|()| count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Where a reader is in its section.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// This many bytes of a `DATA` piece are left.
    Inside(usize),
    Ended,
    Abandoned,
    /// Every later read fails too, whichever thread met the error first.
    Failed(io::ErrorKind),
}

struct Head {
    kind: u8,
    length: usize,
}

pub struct SectionReader<R> {
    from: FrameReader<R>,
    place: Place,
}

impl<R: Read> SectionReader<R> {
    pub fn open(from: FrameReader<R>) -> io::Result<(Self, Index)> {
        let place = Place::Ended;
        let mut reader = Self { from, place };
        let index = reader.read_json(INDEX)?.ok_or_else(damaged)?;
        Ok((reader, index))
    }

    fn read_head(&mut self) -> io::Result<Option<Head>> {
        let mut kind = [0];
        if self.from.read(&mut kind)? == 0 {
            return Ok(None);
        }
        let mut length = [0; 4];
        self.from.read_exact(&mut length)?;
        let [kind] = kind;
        let length = u32::from_be_bytes(length) as usize;
        if length <= PIECE_BYTES_MAX {
            Ok(Some(Head { kind, length }))
        } else {
            Err(damaged())
        }
    }

    fn read_json<T: DeserializeOwned>(&mut self, kind: u8) -> io::Result<Option<T>> {
        let Some(head) = self.read_head()? else {
            return Ok(None);
        };
        if head.kind != kind {
            return Err(damaged());
        }
        let mut json = vec![0; head.length];
        self.from.read_exact(&mut json)?;
        let value = serde_json::from_slice(&json).map_err(|_| damaged())?;
        Ok(Some(value))
    }

    fn read_content(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.place == Place::Inside(0) {
            let head = self.read_head()?.ok_or_else(damaged)?;
            self.place = match (head.kind, head.length) {
                (DATA, length) => Place::Inside(length),
                (END, 0) => Place::Ended,
                (ABANDON, 0) => Place::Abandoned,
                _ => return Err(damaged()),
            };
        }
        match self.place {
            Place::Inside(left) => {
                let count = left.min(buffer.len());
                self.from.read_exact(&mut buffer[..count])?;
                self.place = Place::Inside(left - count);
                Ok(count)
            }
            Place::Ended => Ok(0),
            Place::Abandoned => Err(io::Error::other("the backup gave this section up")),
            Place::Failed(kind) => Err(kind.into()),
        }
    }
}

impl<R: Read + Send> Sections for SectionReader<R> {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        self.skip_rest()?;
        let section = self.read_json(BEGIN)?;
        if section.is_some() {
            self.place = Place::Inside(0);
        }
        Ok(section)
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        match io::copy(self, &mut io::sink()) {
            Err(_) if self.place == Place::Abandoned => Ok(false),
            result => result.map(|_| true),
        }
    }
}

impl<R: Read> Read for SectionReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.read_content(buffer).inspect_err(|error| {
            if self.place != Place::Abandoned {
                self.place = Place::Failed(error.kind());
            }
        })
    }
}

fn damaged() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stream::tests::frames;

    /// Returns each section, with its content unless it was abandoned.
    fn read_all(file: &[u8]) -> io::Result<Vec<(Section, Option<Vec<u8>>)>> {
        let (mut reader, _) = SectionReader::open(frames(b"state").reader(file))?;
        let mut all = Vec::new();
        while let Some(section) = reader.next_section()? {
            let mut content = Vec::new();
            let _ = reader.read_to_end(&mut content);
            all.push((section, reader.skip_rest()?.then_some(content)));
        }
        Ok(all)
    }

    #[test]
    fn sections_are_read_whole_or_as_abandoned_and_no_cut_goes_unnoticed() {
        let sections = vec![
            (Section::Recording(vec![0, 1]), Some(vec![7; 150_000])),
            (Section::Tar(2), None),
            (Section::Images, Some(Vec::new())),
        ];
        let mut file = Vec::new();
        let frames = frames(b"state").writer(&mut file);
        let mut writer = SectionWriter::new(frames, &Index::default()).unwrap();
        for (section, content) in &sections {
            writer.begin(section).unwrap();
            let bytes = content.as_deref().unwrap_or(b"a part");
            writer.write_all(bytes).unwrap();
            match content {
                Some(_) => writer.end().unwrap(),
                None => writer.abandon().unwrap(),
            }
        }
        writer.finish().unwrap();
        assert!(read_all(&file).unwrap() == sections);
        for end in (0..file.len()).step_by(8_194).chain([file.len() - 1]) {
            assert!(read_all(&file[..end]).is_err(), "{end}");
        }
    }
}
