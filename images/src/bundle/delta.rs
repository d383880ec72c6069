//! Layer deltas: encodes a layer as new data plus references to chunks of layers that the
//! recipient already has. Chunk boundaries are content-defined, so chunks still match after
//! an insertion or deletion. Deltas are computed on uncompressed tars, because compressed
//! streams differ from the first change to the end.
//!
//! ```text
//! gzip-compressed:
//! u16 layer count, a 32-byte digest per layer; then steps until the end:
//! 0  u32 length, bytes                   new data
//! 1  u16 layer, u64 offset, u32 length   copy from a known layer
//! ```
//!
//! Numbers are big-endian. The caller must verify the rebuilt layer against its digest.

use crate::chunker::{Algorithm, ChunkHash, for_each_chunk};
#[cfg(target_os = "linux")]
use crate::compression::Decoder;
use crate::error::{Error, Result};
#[cfg(target_os = "linux")]
use crate::limits::Limits;
use crate::oci::digest::{Digest, HashingReader};
#[cfg(target_os = "linux")]
use crate::store::Blob;
use flate2::{Compression, write::GzEncoder};
use std::{
    collections::HashMap,
    io::{self, Read, Write},
};

/// Maximum number of layers that one delta refers to. Each needs up to three open files.
const LAYERS_MAX: usize = 128;
const OP_LITERAL: u8 = 0;
const OP_COPY: u8 = 1;

/// An index of the chunks of a set of layers.
#[derive(Default)]
pub(super) struct ChunkIndex {
    layers: Vec<Digest>,
    /// Maps a chunk's hash to its layer number and byte offset.
    locations: HashMap<ChunkHash, (u16, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Literal {
        length: u32,
    },
    Copy {
        layer: u16,
        offset: u64,
        length: u32,
    },
}

/// A delta: the steps that rebuild a layer from other layers and new data.
pub(super) struct Delta {
    /// Uncompressed size of the layer in bytes.
    pub(super) size: u64,
    /// The layers that the steps refer to.
    layers: Vec<Digest>,
    steps: Vec<Step>,
}

impl ChunkIndex {
    pub(super) fn is_empty(&self) -> bool {
        self.locations.is_empty()
    }

    /// Indexes a layer's chunks. Layers beyond `LAYERS_MAX` are ignored.
    pub(super) fn add_layer(&mut self, digest: Digest, mut layer: impl Read) -> Result<()> {
        let Some(number) = self.number_layer(digest) else {
            return Ok(());
        };
        for_each_chunk(&mut layer, &mut |offset, chunk| {
            let location = (number, offset);
            self.locations
                .entry(Algorithm::Blake3.hash(chunk))
                .or_insert(location);
            Ok(())
        })
    }

    /// Like `add_layer`, from a node's list of the layer's chunks: each one's hash and length.
    pub(super) fn add_list(&mut self, digest: Digest, list: &[u8]) {
        let (Algorithm::Blake3, mut list) = Algorithm::split_list(list) else {
            return;
        };
        let Some(number) = self.number_layer(digest) else {
            return;
        };
        let mut offset = 0;
        while let Some((hash, rest)) = list.split_first_chunk()
            && let Some((length, rest)) = rest.split_first_chunk()
        {
            self.locations.entry(*hash).or_insert((number, offset));
            offset += u64::from(u32::from_be_bytes(*length));
            list = rest;
        }
    }

    fn number_layer(&mut self, digest: Digest) -> Option<u16> {
        let number = u16::try_from(self.layers.len()).ok();
        let number = number.filter(|_| self.layers.len() < LAYERS_MAX)?;
        self.layers.push(digest);
        Some(number)
    }

    /// Computes the delta of `layer` against the indexed layers, and verifies its content against
    /// `digest`.
    pub(super) fn diff(&self, digest: &Digest, layer: impl Read) -> Result<Delta> {
        let mut bytes = HashingReader::new(layer);
        let mut steps: Vec<Step> = Vec::new();
        for_each_chunk(&mut bytes, &mut |_, chunk| {
            let length = u32::try_from(chunk.len()).unwrap_or(u32::MAX);
            let next = match self.locations.get(&Algorithm::Blake3.hash(chunk)) {
                None => Step::Literal { length },
                Some((layer, offset)) => Step::Copy {
                    layer: *layer,
                    offset: *offset,
                    length,
                },
            };
            let merged = steps.last().and_then(|last| last.merge(next));
            match (steps.last_mut(), merged) {
                (Some(last), Some(merged)) => *last = merged,
                _ => steps.push(next),
            }
            Ok(())
        })?;
        let (actual, size) = bytes.finish();
        if actual != *digest {
            return Err(Error::invalid(format!(
                "its content has the digest {actual}"
            )));
        }
        Ok(Delta::new(size, &self.layers, steps))
    }
}

impl Step {
    /// Merges two steps into one if they are contiguous.
    fn merge(self, next: Self) -> Option<Self> {
        match (self, next) {
            (
                Self::Literal { length },
                Self::Literal {
                    length: next_length,
                },
            ) => {
                let length = length.checked_add(next_length)?;
                Some(Self::Literal { length })
            }
            (
                Self::Copy {
                    layer,
                    offset,
                    length,
                },
                Self::Copy {
                    layer: next_layer,
                    offset: next_offset,
                    length: next_length,
                },
            ) if layer == next_layer && offset + u64::from(length) == next_offset => {
                let length = length.checked_add(next_length)?;
                Some(Self::Copy {
                    layer,
                    offset,
                    length,
                })
            }
            _ => None,
        }
    }

    fn encode_header(self) -> Vec<u8> {
        match self {
            Self::Literal { length } => [&[OP_LITERAL][..], &length.to_be_bytes()].concat(),
            Self::Copy {
                layer,
                offset,
                length,
            } => [
                &[OP_COPY][..],
                &layer.to_be_bytes(),
                &offset.to_be_bytes(),
                &length.to_be_bytes(),
            ]
            .concat(),
        }
    }
}

impl Delta {
    /// Keeps only the layers that the steps use, and renumbers them.
    fn new(size: u64, layers: &[Digest], mut steps: Vec<Step>) -> Self {
        let mut used: Vec<u16> = Vec::new();
        for step in &mut steps {
            if let Step::Copy { layer, .. } = step {
                let position = used.iter().position(|used| used == layer);
                let number = position.unwrap_or_else(|| {
                    used.push(*layer);
                    used.len() - 1
                });
                *layer = u16::try_from(number).unwrap_or(u16::MAX);
            }
        }
        let used = used
            .iter()
            .filter_map(|used| layers.get(usize::from(*used)));
        Self {
            size,
            layers: used.copied().collect(),
            steps,
        }
    }

    /// Returns true if at least a quarter of the layer can be copied from known layers. Otherwise
    /// the full layer is better, because its transfer can be resumed and it depends on no other
    /// layer.
    pub(super) fn is_worthwhile(&self) -> bool {
        let copied = self.steps.iter().map(|step| match step {
            Step::Literal { .. } => 0,
            Step::Copy { length, .. } => u64::from(*length),
        });
        copied.sum::<u64>() >= self.size.div_ceil(4)
    }

    /// Writes the delta, reading the new data from `layer` in a second pass.
    pub(super) fn write(&self, mut layer: impl Read, writer: impl Write) -> io::Result<()> {
        let mut writer = GzEncoder::new(writer, Compression::default());
        let count = u16::try_from(self.layers.len()).unwrap_or(u16::MAX);
        writer.write_all(&count.to_be_bytes())?;
        for layer in &self.layers {
            writer.write_all(layer.bytes())?;
        }
        for step in &self.steps {
            writer.write_all(&step.encode_header())?;
            let mut chunk = layer.by_ref().take(step.length().into());
            let count = match step {
                Step::Literal { .. } => io::copy(&mut chunk, &mut writer)?,
                Step::Copy { .. } => io::copy(&mut chunk, &mut io::sink())?,
            };
            if count < step.length().into() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        writer.try_finish()
    }
}

/// A reader that rebuilds a layer from a delta.
#[cfg(target_os = "linux")]
pub(super) struct DeltaReader<'a> {
    decoder: Decoder<&'a mut dyn Read>,
    layers: Vec<Blob>,
    step: Step,
    /// Remaining bytes of the layer's declared size.
    remaining: u64,
}

#[cfg(target_os = "linux")]
impl<'a> DeltaReader<'a> {
    /// Reads the delta's header and calls `open` for each layer that it refers to.
    pub(super) fn new(
        reader: &'a mut dyn Read,
        size: u64,
        limits: Limits,
        open: &mut dyn FnMut(&Digest) -> Result<Blob>,
    ) -> Result<Self> {
        let mut reader = Decoder::new(reader, limits)?;
        let count = u16::from_be_bytes(read_array(&mut reader)?);
        if usize::from(count) > LAYERS_MAX {
            return Err(Error::invalid(format!(
                "it refers to {count} layers, at most {LAYERS_MAX} are allowed"
            )));
        }
        let mut layers = Vec::new();
        for _ in 0..count {
            layers.push(open(&Digest::from_bytes(read_array(&mut reader)?))?);
        }
        Ok(Self {
            decoder: reader,
            layers,
            step: Step::Literal { length: 0 },
            remaining: size,
        })
    }

    /// Advances to the delta's next instruction that produces bytes. Returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        while self.step.length() == 0 {
            let mut kind = [0];
            if self.decoder.read(&mut kind)? == 0 {
                return Ok(false);
            }
            self.step = match kind {
                [OP_LITERAL] => Step::Literal {
                    length: u32::from_be_bytes(read_array(&mut self.decoder)?),
                },
                [OP_COPY] => Step::Copy {
                    layer: u16::from_be_bytes(read_array(&mut self.decoder)?),
                    offset: u64::from_be_bytes(read_array(&mut self.decoder)?),
                    length: u32::from_be_bytes(read_array(&mut self.decoder)?),
                },
                [other] => return Err(invalid_data(&format!("it has a step of kind {other}"))),
            };
        }
        Ok(true)
    }
}

#[cfg(target_os = "linux")]
impl Read for DeltaReader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() || !self.advance()? {
            return Ok(0);
        }
        let max_len = buf.len().min(self.step.length() as usize);
        let buf = buf.get_mut(..max_len).unwrap_or_default();
        let count = match &mut self.step {
            Step::Literal { length } => {
                let count = self.decoder.read(buf)?;
                *length -= u32::try_from(count).unwrap_or(*length);
                count
            }
            Step::Copy {
                layer,
                offset,
                length,
            } => {
                let known = self.layers.get(usize::from(*layer));
                let known = known
                    .ok_or_else(|| invalid_data("it refers to a layer that it does not name"))?;
                let count = known.read_at(buf, *offset)?;
                *offset = offset.saturating_add(count as u64);
                *length -= u32::try_from(count).unwrap_or(*length);
                count
            }
        };
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // Limit the output, because a tiny delta can expand to a huge size.
        self.remaining = self
            .remaining
            .checked_sub(count as u64)
            .ok_or_else(|| invalid_data("the delta produces more than the layer's size"))?;
        Ok(count)
    }
}

impl Step {
    fn length(self) -> u32 {
        match self {
            Self::Literal { length } | Self::Copy { length, .. } => length,
        }
    }
}

fn read_array<const LENGTH: usize>(reader: &mut dyn Read) -> io::Result<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a delta against a single layer that contains `known`. The output limit is 10 bytes.
    fn apply_delta(steps: &[&[u8]]) -> Result<Vec<u8>> {
        let mut bytes = [&1_u16.to_be_bytes()[..], Digest::of(b"known").bytes()].concat();
        steps.iter().for_each(|step| bytes.extend(*step));
        let mut open = |layer: &Digest| {
            assert_eq!(*layer, Digest::of(b"known"));
            let mut file = tempfile::tempfile()?;
            io::Write::write_all(&mut file, b"known")?;
            Ok(Blob::from_file(file)?)
        };
        let mut all = Vec::new();
        DeltaReader::new(&mut bytes.as_slice(), 10, Limits::default(), &mut open)?
            .read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn applies_valid_delta_steps_and_rejects_invalid_ones() {
        let known = |layer, offset, length| {
            Step::Copy {
                layer,
                offset,
                length,
            }
            .encode_header()
        };
        let new = Step::Literal { length: 2 }.encode_header();
        let valid = apply_delta(&[&known(0, 1, 3), &new, b"ab", &known(0, 0, 5)]);
        assert_eq!(valid.unwrap(), b"nowabknown");
        for (steps, expected) in [
            (
                vec![known(0, 0, 5), known(0, 0, 5), known(0, 0, 5)],
                "more than the layer",
            ),
            (vec![known(0, 9, 1)], "EOF"),
            (vec![known(0, u64::MAX, 1)], ""),
            (vec![known(1, 0, 1)], "does not name"),
            (vec![new], "EOF"),
            (vec![vec![7]], "kind 7"),
            (vec![vec![OP_COPY, 0]], "EOF"),
        ] {
            let steps: Vec<&[u8]> = steps.iter().map(Vec::as_slice).collect();
            let error = apply_delta(&steps).expect_err(expected);
            assert!(
                error.message.contains(expected),
                "{error}: not {expected:?}"
            );
        }
        let mut open = |_: &Digest| -> Result<Blob> { panic!("no layer is opened") };
        let many = u16::MAX.to_be_bytes();
        assert!(DeltaReader::new(&mut &many[..], 10, Limits::default(), &mut open).is_err());
    }
}
