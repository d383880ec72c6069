//! Reads a layer or an archive of images within limits on its entries, its bytes and its holes, and
//! names the entry in each error.

use crate::error::{Error, Result};
use crate::limits::Limits;
use skep_tree::{Entry, Member, TarReader};
use std::io::{self, Read};

/// The size of a read whose bytes are dropped.
const DRAIN_BYTES: usize = 16 << 10;

/// Limits for one tar.
pub(crate) struct TarLimits {
    entries_max: u64,
    /// Maximum total size of its files, without their holes.
    bytes_max: u64,
    /// Maximum total size of the holes. The decompression ratio limit does not cover them.
    holes_max: u64,
}

impl TarLimits {
    pub(crate) fn of_layer(limits: Limits) -> Self {
        Self {
            entries_max: limits.layer_entries_max,
            bytes_max: limits.layer_bytes_max,
            holes_max: limits.layer_holes_max,
        }
    }

    /// The files of an outer archive are hashed and stored whole, so their holes cost as much as
    /// the output of a decompressor.
    pub(crate) fn of_archive(limits: Limits) -> Self {
        Self {
            entries_max: limits.archive_entries_max,
            bytes_max: limits.archive_bytes_max,
            holes_max: limits.expansion_free_bytes,
        }
    }
}

/// What the entries so far declare.
#[derive(Default)]
struct Totals {
    entries: u64,
    bytes: u64,
    holes: u64,
}

impl Totals {
    fn add(&mut self, member: &Member<'_>, limits: &TarLimits) -> Result<()> {
        let data_bytes = member.body.data_bytes();
        self.entries += 1;
        self.bytes = self.bytes.saturating_add(data_bytes);
        self.holes = self.holes.saturating_add(member.entry.size - data_bytes);
        let message = if self.entries > limits.entries_max {
            format!("the archive has more than {} entries", limits.entries_max)
        } else if self.bytes > limits.bytes_max {
            format!(
                "with its {data_bytes} bytes the archive unpacks to more than {}",
                limits.bytes_max
            )
        } else if self.holes > limits.holes_max {
            format!(
                "the holes of sparse files exceed {} bytes: rejected as a decompression bomb",
                limits.holes_max
            )
        } else {
            return Ok(());
        };
        Err(Error::invalid(message))
    }
}

/// Calls `visit` for each entry, whose body it need not read. Then reads `reader` to its end,
/// because a digest also covers any bytes after the end of the tar.
pub(crate) fn for_each_entry(
    reader: &mut dyn Read,
    limits: &TarLimits,
    visit: &mut dyn FnMut(&mut Member<'_>) -> Result<()>,
) -> Result<()> {
    let mut tar = TarReader::new(&mut *reader);
    let mut totals = Totals::default();
    let mut last = None;
    while let Some(mut member) = tar
        .next_member()
        .map_err(|error| header_error(error, last.as_ref()))?
    {
        let visited = totals
            .add(&member, limits)
            .and_then(|()| visit(&mut member))
            .and_then(|()| Ok(member.body.for_each_data(|_, _| Ok(()))?));
        visited.map_err(|error| error.within(entry_name(&member.entry)))?;
        last = Some(member.entry);
    }
    Ok(drain(reader)?)
}

/// Reads the rest of a stream.
pub(crate) fn drain(reader: &mut dyn Read) -> io::Result<()> {
    let mut buffer = vec![0; DRAIN_BYTES];
    while reader.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Adds the position to an error in a header. `last` is the preceding entry.
pub(crate) fn header_error(error: io::Error, last: Option<&Entry>) -> Error {
    match last {
        Some(entry) => Error::from(error).within(format_args!("after {}", entry_name(entry))),
        None => Error::from(error).within("first entry"),
    }
}

fn entry_name(entry: &Entry) -> String {
    format!("entry {:?}", String::from_utf8_lossy(&entry.path))
}
