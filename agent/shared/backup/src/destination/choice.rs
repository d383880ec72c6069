//! Chooses the backup that the owner means by naming only its destination.
//!
//! Invariant: it chooses none if the newest may have other data than an earlier one, such as the
//! empty application of a reinstalled node, unless the owner has accepted that.

use super::{Data, Index, Version};
use skep_model::OwnFiles;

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
    let (position, version) = heir(&newest).ok_or("has the backups of several fleets")?;
    match series[position].replaced_in(version).keys().next() {
        Some(title) => Err(format!(
            "has backups with different data as {title}, which was emptied, made anew, set back or cloned"
        )),
        None => Ok((position, version)),
    }
}

/// Returns a site's latest backup with data, in any series, and the position of that series. It may be incomplete.
pub fn last_with_data<'a>(series: &[&'a Index]) -> Option<(usize, &'a Version)> {
    let has_data = |version: &&Version| version.holdings().next().is_some();
    let last: Vec<(usize, &Version)> = series
        .iter()
        .enumerate()
        .filter_map(|(position, index)| Some((position, index.versions.iter().rfind(has_data)?)))
        .collect();
    // A node's clock may be wrong, so times decide only if no backup descends from all others.
    heir(&last).or_else(|| last.iter().copied().max_by_key(|(_, version)| version.time))
}

/// Returns the only one of the versions that descends from all others. Each has the position of its series.
fn heir<'a>(versions: &[(usize, &'a Version)]) -> Option<(usize, &'a Version)> {
    let mut heirs = versions.iter().filter(|(position, version)| {
        let mut others = versions.iter().filter(|(other, _)| other != position);
        others.all(|(_, other)| descends(version, other))
    });
    heirs.next().filter(|_| heirs.next().is_none()).copied()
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
            .filter(|data| OwnFiles::of(&data.title).is_none())
            .all(|data| version.continues(data) || data.copy.identity.is_none() && has_title(data))
}
