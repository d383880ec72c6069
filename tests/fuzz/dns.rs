//! Fuzzes the container DNS resolver. Any query must be answered, forwarded or ignored. A response
//! must have a bounded length and must not trigger another response.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|query: &[u8]| skep_network::fuzz::dns_query(query));
