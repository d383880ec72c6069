//! Chooses the backup that the owner means by naming only its destination.
//!
//! Invariant: it chooses none if the newest may have other data than an earlier one, such as the
//! empty application of a new card.

use super::{Data, Index, Version};

/// Returns the position of a series and its newest complete version, or why the owner must choose.
pub fn newest<'a>(series: &[&'a Index]) -> Result<(usize, &'a Version), String> {
    let newest: Vec<(usize, &Version)> = series
        .iter()
        .enumerate()
        .filter_map(|(position, index)| Some((position, complete(index).next_back()?)))
        .collect();
    if newest.is_empty() {
        return Err("has no complete backup".to_owned());
    }
    let mut heirs = newest.iter().filter(|(position, version)| {
        let mut others = newest.iter().filter(|(other, _)| other != position);
        others.all(|(_, other)| descends(version, other))
    });
    let Some(&(position, version)) = heirs.next().filter(|_| heirs.next().is_none()) else {
        return Err("has the backups of several fleets".to_owned());
    };
    let mut earlier = complete(series[position]).flat_map(Version::holdings);
    match earlier.find(|data| version.replaces(data)) {
        Some(data) => Err(format!(
            "has backups with different data as {}, which was emptied, made anew, set back or cloned",
            data.title
        )),
        None => Ok((position, version)),
    }
}

fn complete(index: &Index) -> impl DoubleEndedIterator<Item = &Version> {
    index.versions.iter().filter(|version| version.is_complete)
}

/// Returns whether a fleet has gone on with all data of another, as after a restore onto a new card.
fn descends(version: &Version, other: &Version) -> bool {
    let has_title = |data: &Data| version.holdings().any(|own| own.title == data.title);
    other.holdings().any(|data| data.copy.identity.is_some())
        && other
            .holdings()
            .all(|data| version.continues(data) || data.copy.identity.is_none() && has_title(data))
}
