//! The number that orders a stack's bundles, as in `shop.10.skep` or `shop-v1.2.skep`.

use serde::{Deserialize, Serialize};
use std::fmt;

/// The most groups of digits in a number.
const GROUPS_MAX: usize = 8;
const SEPARATORS: [char; 3] = ['.', '-', '_'];

/// Groups of digits, compared from the left. The empty number is lower than any other.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ReleaseNumber {
    groups: Vec<u64>,
}

impl ReleaseNumber {
    /// Returns the number that ends a bundle's file name, before any `.skep`.
    pub fn of_file(name: &str) -> Self {
        let name = name.to_ascii_lowercase();
        let stem = name.trim_suffix(".skep");
        // The first part is a name, even if it consists of digits.
        let (_, rest) = stem.split_once(SEPARATORS).unwrap_or_default();
        Self::parse(rest)
    }

    /// Returns the groups of digits that end `text`. The first may follow a `v`.
    pub fn parse(text: &str) -> Self {
        let parts = text.rsplit(SEPARATORS).take(GROUPS_MAX);
        let numbers = parts.map_while(|part| part.trim_prefix('v').parse().ok());
        let mut groups: Vec<u64> = numbers.collect();
        groups.reverse();
        Self { groups }
    }

    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }
}

impl fmt::Display for ReleaseNumber {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let groups: Vec<_> = self.groups.iter().map(u64::to_string).collect();
        formatter.write_str(&groups.join("."))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_is_what_ends_the_name() {
        for (name, number) in [
            ("shop.skep", ""),
            ("2048.skep", ""),
            ("shop.3fa9c1.skep", ""),
            ("shop.007.skep", "7"),
            ("SHOP.2.SKEP", "2"),
            ("shop-v1.10.2.skep", "1.10.2"),
            ("shop.2026-12-29.skep", "2026.12.29"),
            ("shop.arm64.4.skep", "4"),
        ] {
            let found = ReleaseNumber::of_file(name);
            assert_eq!(found.to_string(), number, "{name}");
            assert_eq!(ReleaseNumber::parse(number), found);
        }
    }

    #[test]
    fn numbers_compare_by_value() {
        let ascending = ["", "1", "1.9", "1.10", "9", "10"].map(ReleaseNumber::parse);
        assert!(ascending.is_sorted_by(|lower, higher| lower < higher));
    }
}
