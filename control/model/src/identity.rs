//! The identity of a directory's data, and the one comparison between two copies of data.
//!
//! A directory gets a random *origin* once, and a random *mark* before each backup. Both travel with
//! its files. A copy that has all marks of another descends from it. No clock takes part, and a
//! cloned card cannot repeat the marks of its original.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The extended attribute in which a directory has its identity.
pub const XATTR: &str = "trusted.skep.identity";
/// The marks that an identity remembers. Its text then fits the extended attributes of an ext4 file
/// system with the smallest block size.
const MARKS_MAX: usize = 96;
/// The hexadecimal digits of one mark.
const MARK_DIGITS: usize = 8;

/// Its stored form is the text `ORIGIN:FORGOTTEN:MARKS`, to which `:EMPTIED` may be added.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct DataIdentity {
    origin: u64,
    /// The number of marks that came before those in `marks`.
    forgotten: u32,
    /// The oldest comes first.
    marks: Vec<u32>,
    /// The number of marks that it had when a container last found the directory empty, or 0.
    emptied_at: u64,
}

/// What is known of one copy of some data: a directory of a node, or a part of a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct DataCopy {
    pub has_files: bool,
    /// `None` on a file system without extended attributes, and for data of earlier versions.
    pub identity: Option<DataIdentity>,
}

/// How a copy relates to a reference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Comparison {
    /// The copy has no files.
    Empty,
    /// The two began as different directories.
    Other,
    /// The reference descends from the copy. A directory may have been written to since.
    Older,
    /// The copy is the reference, or descends from it.
    Newer,
    /// Each has been backed up since they parted, so each may have what the other lacks.
    Diverged,
    /// One has no identity, or they are too many marks apart.
    Unknown,
}

impl DataIdentity {
    /// Begins the identity of new data. `origin` is random.
    pub fn new(origin: u64) -> Self {
        Self {
            origin,
            forgotten: 0,
            marks: Vec::new(),
            emptied_at: 0,
        }
    }

    pub fn origin(&self) -> u64 {
        self.origin
    }

    /// Returns the identity after one more backup. `mark` is random.
    #[must_use]
    pub fn marked(mut self, mark: u32) -> Self {
        self.marks.push(mark);
        self.shortened(MARKS_MAX)
    }

    /// Returns the identity of a directory that has been found without files.
    #[must_use]
    pub fn emptied(mut self) -> Self {
        self.emptied_at = self.mark_count();
        self
    }

    /// Returns true if its directory has been empty since the backup with the identity `earlier`.
    pub fn was_emptied_since(&self, earlier: &Self) -> bool {
        self.emptied_at > 0 && self.emptied_at >= earlier.mark_count()
    }

    /// Returns the identity with only its latest marks, for a record that has little room.
    #[must_use]
    pub fn shortened(mut self, marks_max: usize) -> Self {
        let excess = self.marks.len().saturating_sub(marks_max);
        self.marks.drain(..excess);
        self.forgotten = self.forgotten.saturating_add(excess as u32);
        self
    }

    pub fn mark_count(&self) -> u64 {
        u64::from(self.forgotten) + self.marks.len() as u64
    }

    /// Returns the mark with this number, which counts from 1.
    fn mark(&self, number: u64) -> Option<u32> {
        let index = number.checked_sub(u64::from(self.forgotten) + 1)?;
        self.marks.get(usize::try_from(index).ok()?).copied()
    }

    fn compare(&self, reference: &Self) -> Comparison {
        if self.origin != reference.origin {
            return Comparison::Other;
        }
        // Two copies that have parted never draw the same mark again, so the last common number decides.
        let common = self.mark_count().min(reference.mark_count());
        if common > 0 {
            match (self.mark(common), reference.mark(common)) {
                (Some(own), Some(other)) if own == other => {}
                (Some(_), Some(_)) => return Comparison::Diverged,
                _ => return Comparison::Unknown,
            }
        }
        if self.mark_count() < reference.mark_count() {
            Comparison::Older
        } else {
            Comparison::Newer
        }
    }
}

impl DataCopy {
    pub fn compare(&self, reference: Option<&DataIdentity>) -> Comparison {
        if self.has_files {
            compare(self.identity.as_ref(), reference)
        } else {
            Comparison::Empty
        }
    }
}

/// Compares two identities, whatever files there are.
pub fn compare(own: Option<&DataIdentity>, reference: Option<&DataIdentity>) -> Comparison {
    match own.zip(reference) {
        Some((own, reference)) => own.compare(reference),
        None => Comparison::Unknown,
    }
}

impl fmt::Display for DataIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}:{}:", self.origin, self.forgotten)?;
        for mark in &self.marks {
            write!(f, "{mark:0MARK_DIGITS$x}")?;
        }
        if self.emptied_at > 0 {
            write!(f, ":{}", self.emptied_at)?;
        }
        Ok(())
    }
}

impl FromStr for DataIdentity {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse(text).ok_or("the identity of the data is damaged")
    }
}

fn parse(text: &str) -> Option<DataIdentity> {
    let (origin, rest) = text.split_once(':')?;
    let (forgotten, rest) = rest.split_once(':')?;
    let (digits, emptied_at) = rest.split_once(':').unwrap_or((rest, "0"));
    if digits.len() > MARKS_MAX * MARK_DIGITS {
        return None;
    }
    let mut marks = Vec::new();
    for start in (0..digits.len()).step_by(MARK_DIGITS) {
        let mark = digits.get(start..start + MARK_DIGITS)?;
        marks.push(u32::from_str_radix(mark, 16).ok()?);
    }
    Some(DataIdentity {
        origin: u64::from_str_radix(origin, 16).ok()?,
        forgotten: forgotten.parse().ok()?,
        marks,
        emptied_at: emptied_at.parse().ok()?,
    })
}

impl From<DataIdentity> for String {
    fn from(identity: DataIdentity) -> Self {
        identity.to_string()
    }
}

impl TryFrom<String> for DataIdentity {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Comparison::*;

    fn identity(origin: u64, marks: impl IntoIterator<Item = u32>) -> Option<DataIdentity> {
        let new = DataIdentity::new(origin);
        Some(marks.into_iter().fold(new, DataIdentity::marked))
    }

    #[test]
    fn a_copy_is_newer_only_if_it_has_the_marks_of_the_reference() {
        for (own, reference, expected) in [
            (identity(1, []), identity(1, []), Newer),
            (identity(1, [5]), identity(1, [5]), Newer),
            (identity(1, [5, 6]), identity(1, [5]), Newer),
            (identity(1, [5]), identity(1, [5, 6]), Older),
            (identity(1, []), identity(1, [5]), Older),
            (identity(2, [5]), identity(1, [5]), Other),
            // A clone of a card has made more backups than its original.
            (identity(1, [5, 7, 8]), identity(1, [5, 6]), Diverged),
            (identity(1, 0..200), identity(1, 0..150), Newer),
            (identity(1, 0..200), identity(1, 0..50), Unknown),
            (identity(1, 0..50), identity(1, 0..200), Unknown),
            (None, identity(1, [5]), Unknown),
            (identity(1, [5]), None, Unknown),
        ] {
            let mut copy = DataCopy {
                has_files: true,
                identity: own,
            };
            assert_eq!(copy.compare(reference.as_ref()), expected, "{copy:?}");
            copy.has_files = false;
            assert_eq!(copy.compare(reference.as_ref()), Empty);
        }
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = "00000000000000ab:2:0000000c000000ff";
        let expected = identity(0xab, [1, 2, 12, 255]).unwrap().shortened(2);
        assert_eq!(stored.parse(), Ok(expected.clone()));
        assert_eq!(expected.to_string(), stored);
        assert_eq!(format!("{stored}:4").parse(), Ok(expected.emptied()));
        for damaged in ["", "ab:2", "ab:2:123", "ab:x:", "ab:2:0000000\u{e9}"] {
            assert!(damaged.parse::<DataIdentity>().is_err(), "{damaged}");
        }
    }
}
