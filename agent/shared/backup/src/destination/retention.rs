//! Decides which versions of a series stay.
//!
//! Invariants:
//! - It counts the periods that have a backup, and never compares a time with the present. So neither
//!   a wrong clock nor a long pause removes more than one more backup would.
//! - The last version of any data stays. So do the last ones before a directory has shrunk.

use super::Version;
use skep_model::nightly::Keep;
use std::collections::{BTreeMap, BTreeSet};

/// The versions that stay for one directory's sake, each from before it has shrunk. An application
/// may empty a queue every day.
const BEFORE_SHRINKING_MAX: usize = 3;
const DAY_SECONDS: i64 = 86_400;

/// Returns the numbers of the versions that stay. The oldest of `versions` comes first.
pub fn kept(versions: &[Version], keep: Keep) -> BTreeSet<u64> {
    let newest_first = || versions.iter().rev();
    let complete: Vec<_> = newest_first().filter(|own| own.is_complete).collect();
    // While a board is dead, these are the only new copies of the other boards' data.
    let incomplete: Vec<_> = newest_first().take_while(|own| !own.is_complete).collect();
    let mut kept = by_time(&complete, keep);
    kept.extend(by_time(&incomplete, Keep { last: 1, ..keep }));
    let mut later: Vec<&Version> = Vec::new();
    let mut shrinkings: BTreeMap<(&str, &str), usize> = BTreeMap::new();
    for version in newest_first() {
        // An incomplete version may have damaged files, so it replaces no complete one.
        let successors = || {
            let all = later.iter();
            all.filter(|successor| successor.is_complete || !version.is_complete)
        };
        let mut is_needed = false;
        for data in version.holdings() {
            if !successors().any(|successor| successor.continues(data)) {
                is_needed |= !data.was_continued;
            } else if !successors().any(|successor| successor.covers(data)) {
                let count = shrinkings.entry((&data.title, &data.board)).or_default();
                *count += 1;
                is_needed |= *count <= BEFORE_SHRINKING_MAX;
            }
        }
        if is_needed || kept.contains(&version.number) {
            kept.insert(version.number);
            later.push(version);
        }
    }
    kept
}

fn by_time(newest_first: &[&Version], keep: Keep) -> BTreeSet<u64> {
    let numbers = newest_first.iter().map(|version| version.number);
    let mut kept: BTreeSet<u64> = numbers.take(keep.last.max(1).into()).collect();
    for (days, count) in [
        (1, keep.daily),
        (7, keep.weekly),
        (30, keep.monthly),
        (365, keep.yearly),
    ] {
        let mut seen = BTreeSet::new();
        let firsts = newest_first
            .iter()
            .filter(|version| seen.insert(version.time.seconds().div_euclid(days * DAY_SECONDS)));
        kept.extend(firsts.take(count.into()).map(|version| version.number));
    }
    kept
}
