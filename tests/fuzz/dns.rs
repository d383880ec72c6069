//! Fuzzes the container DNS resolver. Any query must be answered, forwarded or ignored. A response
//! must have a bounded length and must not trigger another response.
#![no_main]

#[allow(dead_code, reason = "most errors belong to other modules")]
#[path = "../../agent/src/error.rs"]
mod error;
mod network;

use libfuzzer_sys::fuzz_target;

fuzz_target!(|query: &[u8]| network::dns::fuzz_query(query));
