//! Compares a backup with the earlier ones, for what its owner must know although it has succeeded.

use super::{Series, Version};
use skep_model::nightly::Risk;

impl Series {
    /// Returns a risk for each directory of which an earlier version has much that this one lacks. Versions before the
    /// one with the name `accepted` do not count.
    pub fn risks_of(&self, version: &Version, accepted: &str) -> Vec<Risk> {
        let accepted = self.number_of(accepted).unwrap_or(0);
        let shrunk = self.index().shrunk_in(version).into_iter();
        let shrunk = shrunk.filter(|(_, fuller)| fuller.number >= accepted);
        let mut risks: Vec<Risk> = shrunk
            .map(|(title, fuller)| {
                Risk::while_it_holds(format!(
                    "{title} has been emptied, or has lost half of its data or more, since backup #{}, which has the earlier files",
                    self.name_of(fuller)
                ))
            })
            .collect();
        let mut earlier = self.index().versions.iter();
        if let Some(previous) = earlier.rfind(|earlier| earlier.number < version.number) {
            let parted = previous
                .holdings()
                .filter(|data| version.has_parted_from(data));
            risks.extend(parted.map(|data| {
                Risk::until_accepted(format!(
                    "{} does not continue that of backup #{}, which stays, and may be newer. If a clone of a card backs up here too, end its schedule",
                    data.title,
                    self.name_of(previous)
                ))
            }));
        }
        risks
    }

    /// Returns true if it has the backup with this name, or a later one.
    pub fn has_reached(&self, name: &str) -> bool {
        let last = self.index().versions.last();
        self.number_of(name)
            .zip(last)
            .is_some_and(|(number, last)| last.number >= number)
    }

    /// Returns the number of a version, if the name is one of this series.
    fn number_of(&self, name: &str) -> Option<u64> {
        name.strip_prefix(&format!("{}.", self.number()))?
            .parse()
            .ok()
    }
}
