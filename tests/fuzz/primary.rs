//! Fuzzes the primary's side of a round. It must write nothing outside its state directory, above
//! all not to the volume.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    skep_replica::fuzz::primary_side(bytes);
});
