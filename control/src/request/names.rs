//! Generates Docker-style two-word names for unnamed services.

use skep_model::random::Random;

const ADJECTIVES: [&str; 32] = [
    "able", "amber", "bold", "brisk", "busy", "calm", "clever", "cosy", "eager", "early", "fair",
    "fond", "gentle", "glad", "golden", "happy", "hardy", "humble", "keen", "kind", "lively",
    "merry", "mild", "nimble", "patient", "proud", "quiet", "ready", "steady", "sunny", "swift",
    "warm",
];

const NOUNS: [&str; 32] = [
    "aphid",
    "badger",
    "bee",
    "beetle",
    "bumblebee",
    "butterfly",
    "carder",
    "cicada",
    "cricket",
    "damselfly",
    "dragonfly",
    "drone",
    "firefly",
    "forager",
    "heron",
    "hornet",
    "hoverfly",
    "ladybird",
    "leafcutter",
    "mason",
    "mayfly",
    "miner",
    "moth",
    "nurse",
    "queen",
    "scout",
    "skipper",
    "swallow",
    "swift",
    "wasp",
    "weaver",
    "worker",
];

/// Returns a name that is not taken, with a number at its end if need be.
pub(super) fn generate(random: &mut Random, is_taken: impl Fn(&str) -> bool) -> String {
    let adjective = ADJECTIVES[random.below(ADJECTIVES.len())];
    let noun = NOUNS[random.below(NOUNS.len())];
    let numbered = (2_u64..).map(|number| format!("{adjective}_{noun}{number}"));
    let mut names = std::iter::once(format!("{adjective}_{noun}")).chain(numbered);
    names.find(|name| !is_taken(name)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_names_than_pairs_of_words_are_all_different() {
        let mut random = Random::new([1; 32]);
        let mut taken = std::collections::BTreeSet::<String>::new();
        for _ in 0..=ADJECTIVES.len() * NOUNS.len() {
            let name = generate(&mut random, |name| taken.contains(name));
            assert!(taken.insert(name));
        }
    }
}
