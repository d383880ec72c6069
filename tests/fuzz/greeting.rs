//! Fuzzes what a client with an access key and a manager read before they trust each other: the
//! peer's certificate and the greeting. A client must trust only managers of its own CA.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    skep_remote::fuzz::handshake(bytes);
});
