//! Fuzzes the NDP messages that the holder of a floating address reads. A reply must claim the
//! address, go to the requester, and trigger no other reply.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    skep_network::fuzz::ndp_message(bytes);
});
