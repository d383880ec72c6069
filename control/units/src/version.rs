//! The versions of skep, and the oldest one with which this program works.

use std::fmt;

/// The number of a release, without a suffix such as `-rc1`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    /// The oldest version of a node or a release archive that this program works with. No code allows
    /// for what an older program lacks, so each place where one could come in refuses it.
    pub const FLOOR: Self = Self {
        major: 0,
        minor: 5,
        patch: 0,
    };

    /// Parses the `1.2.3` at the start of `text`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split(['.', '-', '+', ' ', ',', '\n']);
        let mut next = || parts.next()?.parse().ok();
        Some(Self {
            major: next()?,
            minor: next()?,
            patch: next()?,
        })
    }

    /// Refuses a version below [`Self::FLOOR`].
    pub fn check_floor(self) -> Result<(), TooOld> {
        if self < Self::FLOOR {
            return Err(TooOld { found: self });
        }
        Ok(())
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// A version below the floor. It prints as the object of a sentence such as "node a runs".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TooOld {
    pub found: Version,
}

impl fmt::Display for TooOld {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "skep {}, and skep {} works only with {} or later",
            self.found,
            env!("CARGO_PKG_VERSION"),
            Version::FLOOR
        )
    }
}

impl std::error::Error for TooOld {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_compare_by_number_and_without_their_suffix() {
        for (text, is_accepted) in [
            ("0.2.0", false),
            ("0.4.99-next", false),
            ("0.5.0", true),
            ("0.5.0-rc1", true),
            ("0.10.0 (linux)", true),
            ("1.0.0", true),
            (env!("CARGO_PKG_VERSION"), true),
        ] {
            let checked = Version::parse(text).unwrap().check_floor();
            assert_eq!(checked.is_ok(), is_accepted, "{text}");
        }
        for text in ["", "0.5", "dev", "v0.5.0"] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
    }
}
