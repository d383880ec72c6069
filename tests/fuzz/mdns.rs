//! Fuzzes each reader of mDNS packets: the search for members, the resolver of `.local` names and
//! the holder of a name. What they find must be bounded, and no answer may trigger another.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    skep_remote::fuzz::mdns_packet(bytes);
    skep_network::fuzz::mdns_packet(bytes);
});
