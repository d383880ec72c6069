//! The text format of unlock keys: `SWMKEY-1-` followed by base64.

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use skep_base::error::{Error, Result};
use skep_model::{UNLOCK_KEY_BYTES, UnlockKey};

const PREFIX: &str = "SWMKEY-1-";
/// Unpadded base64. Like Docker, it ignores the unused bits of the last character.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new()
        .with_encode_padding(false)
        .with_decode_padding_mode(DecodePaddingMode::RequireNone)
        .with_decode_allow_trailing_bits(true),
);

/// Formats a key as `docker swarm unlock-key` prints it.
pub fn format_unlock_key(key: &UnlockKey) -> String {
    format!("{PREFIX}{}", BASE64.encode(key.bytes()))
}

/// Parses an unlock key. Returns `None` if it is well-formed but has the wrong length.
///
/// # Errors
/// Docker's `invalid key string` if the text is malformed.
pub fn parse_unlock_key(text: &str) -> Result<Option<UnlockKey>> {
    let invalid = || Error::invalid("invalid key string");
    let digits = text.strip_prefix(PREFIX).ok_or_else(invalid)?;
    let bytes = BASE64.decode(digits).map_err(|_| invalid())?;
    let bytes: Result<[u8; UNLOCK_KEY_BYTES], _> = bytes.try_into();
    Ok(bytes.ok().map(UnlockKey::new))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unlock_keys_use_swarms_text_format() {
        let key = UnlockKey::new([0xfb; UNLOCK_KEY_BYTES]);
        let text = format_unlock_key(&key);
        assert_eq!(text, "SWMKEY-1-+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/v7+/s");
        assert_eq!(text.len(), 52, "same length as Docker's keys");
        assert_eq!(parse_unlock_key(&text).unwrap(), Some(key));
        for invalid in ["", "x", "SWMKEY-1-x", "SWMKEY-1-!!!", &text[9..]] {
            let error = parse_unlock_key(invalid).unwrap_err();
            assert_eq!(error.message, "invalid key string", "{invalid}");
        }
        assert_eq!(parse_unlock_key("SWMKEY-1-AAAA").unwrap(), None);
    }
}
