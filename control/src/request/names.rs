//! Generates Docker-style two-word names for unnamed services.

use crate::random::Random;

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

pub(super) fn generate(random: &mut Random) -> String {
    let adjective = ADJECTIVES[random.below(ADJECTIVES.len())];
    let noun = NOUNS[random.below(NOUNS.len())];
    format!("{adjective}_{noun}")
}
