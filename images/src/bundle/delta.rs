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

use crate::{
    compression::Decoder,
    digest::{Digest, HashingReader},
    error::{Error, Result},
    limits::Limits,
    parts::cut,
    store::Blob,
};
use flate2::{Compression, write::GzEncoder};
use std::{
    collections::HashMap,
    io::{self, Read, Write},
};

/// Maximum number of layers that one delta refers to. Each needs up to three open files.
const LAYERS_MAX: usize = 128;
const NEW: u8 = 0;
const KNOWN: u8 = 1;

/// An index of the chunks of a set of layers.
#[derive(Default)]
pub(super) struct Pieces {
    layers: Vec<Digest>,
    /// Maps a chunk's digest to its layer number and byte offset.
    places: HashMap<Digest, (u16, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    New { length: u32 },
    Known { layer: u16, at: u64, length: u32 },
}

/// A delta: the steps that rebuild a layer from other layers and new data.
pub(super) struct Difference {
    /// Uncompressed size of the layer in bytes.
    pub(super) size: u64,
    /// The layers that the steps refer to.
    layers: Vec<Digest>,
    steps: Vec<Step>,
}

impl Pieces {
    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    /// Indexes a layer's chunks. Layers beyond `LAYERS_MAX` are ignored.
    pub(super) fn add(&mut self, digest: Digest, layer: impl Read) -> Result<()> {
        let Some(number) = u16::try_from(self.layers.len())
            .ok()
            .filter(|_| self.layers.len() < LAYERS_MAX)
        else {
            return Ok(());
        };
        self.layers.push(digest);
        for piece in cut(layer) {
            let piece = piece.map_err(io::Error::from)?;
            let place = (number, piece.offset);
            self.places.entry(Digest::of(&piece.data)).or_insert(place);
        }
        Ok(())
    }

    /// Computes the delta of `layer` against the indexed layers, and verifies its content against
    /// `digest`.
    pub(super) fn compare(&self, digest: &Digest, layer: impl Read) -> Result<Difference> {
        let mut bytes = HashingReader::new(layer);
        let mut steps: Vec<Step> = Vec::new();
        for piece in cut(&mut bytes) {
            let piece = piece.map_err(io::Error::from)?;
            let length = u32::try_from(piece.length).unwrap_or(u32::MAX);
            let next = match self.places.get(&Digest::of(&piece.data)) {
                None => Step::New { length },
                Some((layer, at)) => Step::Known {
                    layer: *layer,
                    at: *at,
                    length,
                },
            };
            let joined = steps.last().and_then(|last| last.join(next));
            match (steps.last_mut(), joined) {
                (Some(last), Some(joined)) => *last = joined,
                _ => steps.push(next),
            }
        }
        let (found, size) = bytes.finish();
        if found != *digest {
            return Err(Error::invalid(format!(
                "its content has the digest {found}"
            )));
        }
        Ok(Difference::new(size, &self.layers, steps))
    }
}

impl Step {
    /// Merges two steps into one if they are contiguous.
    fn join(self, next: Self) -> Option<Self> {
        match (self, next) {
            (Self::New { length }, Self::New { length: more }) => {
                let length = length.checked_add(more)?;
                Some(Self::New { length })
            }
            (
                Self::Known { layer, at, length },
                Self::Known {
                    layer: same,
                    at: then,
                    length: more,
                },
            ) if layer == same && at + u64::from(length) == then => {
                let length = length.checked_add(more)?;
                Some(Self::Known { layer, at, length })
            }
            _ => None,
        }
    }

    fn head(self) -> Vec<u8> {
        match self {
            Self::New { length } => [&[NEW][..], &length.to_be_bytes()].concat(),
            Self::Known { layer, at, length } => [
                &[KNOWN][..],
                &layer.to_be_bytes(),
                &at.to_be_bytes(),
                &length.to_be_bytes(),
            ]
            .concat(),
        }
    }
}

impl Difference {
    /// Keeps only the layers that the steps use, and renumbers them.
    fn new(size: u64, layers: &[Digest], mut steps: Vec<Step>) -> Self {
        let mut used: Vec<u16> = Vec::new();
        for step in &mut steps {
            if let Step::Known { layer, .. } = step {
                let known = used.iter().position(|used| used == layer);
                let number = known.unwrap_or_else(|| {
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
    pub(super) fn is_worth_it(&self) -> bool {
        let known = self.steps.iter().map(|step| match step {
            Step::New { .. } => 0,
            Step::Known { length, .. } => u64::from(*length),
        });
        known.sum::<u64>() >= self.size.div_ceil(4)
    }

    /// Writes the delta, reading the new data from `layer` in a second pass.
    pub(super) fn write(&self, mut layer: impl Read, to: impl Write) -> io::Result<()> {
        let mut to = GzEncoder::new(to, Compression::default());
        let count = u16::try_from(self.layers.len()).unwrap_or(u16::MAX);
        to.write_all(&count.to_be_bytes())?;
        for layer in &self.layers {
            to.write_all(layer.bytes())?;
        }
        for step in &self.steps {
            to.write_all(&step.head())?;
            let mut piece = layer.by_ref().take(step.length().into());
            let count = match step {
                Step::New { .. } => io::copy(&mut piece, &mut to)?,
                Step::Known { .. } => io::copy(&mut piece, &mut io::sink())?,
            };
            if count < step.length().into() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        to.try_finish()
    }
}

/// A reader that rebuilds a layer from a delta.
pub(super) struct Rebuilt<'a> {
    from: Decoder<&'a mut dyn Read>,
    layers: Vec<Blob>,
    step: Step,
    /// Remaining bytes of the layer's declared size.
    rest: u64,
}

impl<'a> Rebuilt<'a> {
    /// Reads the delta's header and calls `open` for each layer that it refers to.
    pub(super) fn new(
        from: &'a mut dyn Read,
        size: u64,
        limits: Limits,
        open: &mut dyn FnMut(&Digest) -> Result<Blob>,
    ) -> Result<Self> {
        let mut from = Decoder::new(from, limits)?;
        let count = u16::from_be_bytes(taken(&mut from)?);
        if usize::from(count) > LAYERS_MAX {
            return Err(Error::invalid(format!(
                "it refers to {count} layers, at most {LAYERS_MAX} are allowed"
            )));
        }
        let mut layers = Vec::new();
        for _ in 0..count {
            layers.push(open(&Digest::from_bytes(taken(&mut from)?))?);
        }
        Ok(Self {
            from,
            layers,
            step: Step::New { length: 0 },
            rest: size,
        })
    }

    /// Advances to the next non-empty step. Returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        while self.step.length() == 0 {
            let mut kind = [0];
            if self.from.read(&mut kind)? == 0 {
                return Ok(false);
            }
            self.step = match kind {
                [NEW] => Step::New {
                    length: u32::from_be_bytes(taken(&mut self.from)?),
                },
                [KNOWN] => Step::Known {
                    layer: u16::from_be_bytes(taken(&mut self.from)?),
                    at: u64::from_be_bytes(taken(&mut self.from)?),
                    length: u32::from_be_bytes(taken(&mut self.from)?),
                },
                [other] => return Err(wrong(&format!("it has a step of kind {other}"))),
            };
        }
        Ok(true)
    }
}

impl Read for Rebuilt<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() || !self.advance()? {
            return Ok(0);
        }
        let most = buf.len().min(self.step.length() as usize);
        let buf = buf.get_mut(..most).unwrap_or_default();
        let count = match &mut self.step {
            Step::New { length } => {
                let count = self.from.read(buf)?;
                *length -= u32::try_from(count).unwrap_or(*length);
                count
            }
            Step::Known { layer, at, length } => {
                let known = self.layers.get(usize::from(*layer));
                let known =
                    known.ok_or_else(|| wrong("it refers to a layer that it does not name"))?;
                let count = known.read_at(buf, *at)?;
                *at = at.saturating_add(count as u64);
                *length -= u32::try_from(count).unwrap_or(*length);
                count
            }
        };
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        // Limit the output, because a tiny delta can expand to a huge size.
        self.rest = self
            .rest
            .checked_sub(count as u64)
            .ok_or_else(|| wrong("it makes more than the layer has"))?;
        Ok(count)
    }
}

impl Step {
    fn length(self) -> u32 {
        match self {
            Self::New { length } | Self::Known { length, .. } => length,
        }
    }
}

fn taken<const LENGTH: usize>(from: &mut dyn Read) -> io::Result<[u8; LENGTH]> {
    let mut bytes = [0; LENGTH];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn wrong(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Applies a delta against a single layer that contains `known`. The output limit is 10 bytes.
    fn rebuilt(steps: &[&[u8]]) -> Result<Vec<u8>> {
        let mut bytes = [&1_u16.to_be_bytes()[..], Digest::of(b"known").bytes()].concat();
        steps.iter().for_each(|step| bytes.extend(*step));
        let mut open = |layer: &Digest| {
            assert_eq!(*layer, Digest::of(b"known"));
            let mut file = tempfile::tempfile()?;
            io::Write::write_all(&mut file, b"known")?;
            Ok(Blob::packed(file)?)
        };
        let mut all = Vec::new();
        Rebuilt::new(&mut bytes.as_slice(), 10, Limits::default(), &mut open)?
            .read_to_end(&mut all)?;
        Ok(all)
    }

    #[test]
    fn applies_valid_delta_steps_and_rejects_invalid_ones() {
        let known = |layer, at, length| Step::Known { layer, at, length }.head();
        let new = Step::New { length: 2 }.head();
        let sound = rebuilt(&[&known(0, 1, 3), &new, b"ab", &known(0, 0, 5)]);
        assert_eq!(sound.unwrap(), b"nowabknown");
        for (steps, says) in [
            (
                vec![known(0, 0, 5), known(0, 0, 5), known(0, 0, 5)],
                "more than the layer",
            ),
            (vec![known(0, 9, 1)], "EOF"),
            (vec![known(0, u64::MAX, 1)], ""),
            (vec![known(1, 0, 1)], "does not name"),
            (vec![new], "EOF"),
            (vec![vec![7]], "kind 7"),
            (vec![vec![KNOWN, 0]], "EOF"),
        ] {
            let steps: Vec<&[u8]> = steps.iter().map(Vec::as_slice).collect();
            let refused = rebuilt(&steps).expect_err(says);
            assert!(refused.message.contains(says), "{refused}: not {says:?}");
        }
        let mut open = |_: &Digest| -> Result<Blob> { panic!("no layer is opened") };
        let many = u16::MAX.to_be_bytes();
        assert!(Rebuilt::new(&mut &many[..], 10, Limits::default(), &mut open).is_err());
    }
}
