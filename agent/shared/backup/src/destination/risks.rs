//! Compares a backup with the earlier ones, for what its owner must know although it has succeeded.

use super::{Series, Version};
use skep_model::nightly::Risk;

impl Series {
    /// Returns a risk for each directory of which an earlier version has much that this one lacks.
    pub fn risks_of(&self, version: &Version) -> Vec<Risk> {
        let shrunk = self.index().shrunk_in(version);
        let mut replaced = self.index().replaced_in(version);
        replaced.retain(|title, _| !shrunk.contains_key(title));
        let shrunk = shrunk.iter().map(|(title, fuller)| {
            format!(
                "{title} has been emptied, or has lost half of its data or more, since backup #{}, which has the earlier files",
                self.name_of(fuller)
            )
        });
        let replaced = replaced.iter().map(|(title, last)| {
            format!(
                "{title} has been set back, made anew or cloned since backup #{}, which stays, and may have newer files",
                self.name_of(last)
            )
        });
        shrunk.chain(replaced).map(Risk::while_it_holds).collect()
    }

    /// Returns true if it has the backup with this name, or a later one.
    pub fn has_reached(&self, name: &str) -> bool {
        let last = self.index().versions.last();
        self.number_of(name)
            .zip(last)
            .is_some_and(|(number, last)| last.number >= number)
    }

    /// Returns the number of a version, if the name is one of this series.
    pub fn number_of(&self, name: &str) -> Option<u64> {
        name.strip_prefix(&format!("{}.", self.number()))?
            .parse()
            .ok()
    }
}
