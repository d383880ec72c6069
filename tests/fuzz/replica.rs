//! Fuzzes the replica's side of rounds. It must keep what it has acknowledged, and must write
//! nothing outside its store and the trees that it builds.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    skep_replica::fuzz::replica_side(bytes);
});
