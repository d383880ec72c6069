//! Parses CIDR blocks, and percent-encodes and decodes the parts of a URL.

use ipnet::IpNet;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Every character but the unreserved ones of RFC 3986, section 2.3.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Parses `ADDRESS/BITS` and keeps the host bits.
///
/// `IpNet`'s own parser is not used, because it accepts octets with leading zeros. Go and the
/// standard library reject those, since other programs read them as octal.
pub fn parse_cidr(text: &str) -> Option<IpNet> {
    let (address, prefix_len) = text.split_once('/')?;
    IpNet::new(address.parse().ok()?, prefix_len.parse().ok()?).ok()
}

/// Percent-encodes one path segment or one query value.
pub fn percent_encode(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
}

/// Decodes `%XX` escapes. An incomplete escape stays as it is, and invalid UTF-8 is replaced.
pub fn percent_decode(text: &str) -> String {
    percent_decode_str(text).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_blocks_keep_host_bits_and_reject_leading_zeros() {
        let block = parse_cidr("10.0.1.77/24").unwrap();
        assert_eq!(block.to_string(), "10.0.1.77/24");
        for invalid in ["10.0.0.0", "010.0.0.0/8", "10.0.0.0/33", "fd00::/129"] {
            assert_eq!(parse_cidr(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn only_unreserved_characters_stay_unescaped() {
        assert_eq!(percent_encode("a-_.~ /+é"), "a-_.~%20%2F%2B%C3%A9");
        assert_eq!(percent_decode("a%2fb+%zz%4"), "a/b+%zz%4");
    }
}
