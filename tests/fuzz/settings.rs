//! Fuzzes the text files of a provisioning directory, in any encoding: `skep.toml` and a join token.
//! Each mistake must name a line of the file, and an accepted token must survive a round trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use skep_ca::JoinToken;

fuzz_target!(|bytes: &[u8]| {
    let text = skep_units::text::decode_marking(bytes);
    let (_, mistakes) = skep_provision::settings::parse(&text);
    let lines = 1..=text.split('\n').count();
    assert!(mistakes.iter().all(|mistake| lines.contains(&mistake.line)));
    if let Ok(token) = text.parse::<JoinToken>() {
        assert!(
            token
                .text
                .parse()
                .is_ok_and(|again: JoinToken| again == token)
        );
    }
});
