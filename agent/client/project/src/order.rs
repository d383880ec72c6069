//! Orders services, or their builds, by what they need.

use std::collections::{BTreeMap, BTreeSet};

/// Orders the keys of `needs` so that each follows those that it needs. A cycle comes last.
pub fn dependencies_first(needs: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let mut ordered = Vec::new();
    let mut left: BTreeSet<&String> = needs.keys().collect();
    while !left.is_empty() {
        let is_free = |service: &&String| needs[*service].iter().all(|other| !left.contains(other));
        let mut wave: BTreeSet<&String> = left.iter().copied().filter(is_free).collect();
        if wave.is_empty() {
            wave.clone_from(&left);
        }
        left = &left - &wave;
        ordered.extend(wave.into_iter().cloned());
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_follows_what_it_needs_and_a_cycle_ends() {
        let needs = [
            ("a", "b"),
            ("b", "c"),
            ("c", "gone"),
            ("x", "y"),
            ("y", "x"),
        ];
        let needs = needs.map(|(service, needed)| (service.to_owned(), vec![needed.to_owned()]));
        assert_eq!(dependencies_first(&needs.into()), ["c", "b", "a", "x", "y"]);
    }
}
