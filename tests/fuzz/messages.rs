//! Fuzzes the messages between nodes. An accepted message must survive a round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_control::wire::Message;

fuzz_target!(|bytes: &[u8]| {
    let Ok(message) = Message::read(bytes) else {
        return;
    };
    let encoded = message.to_bytes();
    let again = Message::read(&encoded).expect("an encoded message decodes");
    assert_eq!(again.to_bytes(), encoded);
});
