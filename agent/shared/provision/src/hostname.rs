//! The pattern for a board's name.

use serde::{Deserialize, Serialize};

/// Characters of `{serial}`. On a Raspberry Pi up to model 4, only the last eight differ.
const SERIAL_CHARS: usize = 8;
/// Characters of `{mac}`. The first six digits of an address name its vendor.
const MAC_CHARS: usize = 6;
/// Maximum length of a DNS label.
const NAME_CHARS_MAX: usize = 63;

/// A valid host name in which `{serial}` and `{mac}` may stand for the board's own.
#[derive(Debug)]
pub struct Pattern {
    text: String,
}

impl Pattern {
    pub fn parse(text: &str) -> Result<Self, String> {
        let pattern = Self {
            text: text.to_owned(),
        };
        let name = pattern.fill(&BoardId::new(None, "0123456789ab"));
        let is_valid = (1..=NAME_CHARS_MAX).contains(&name.len())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
            && name.trim_matches('-') == name;
        is_valid.then_some(pattern).ok_or_else(|| {
            format!(
                "{text:?} gives no valid name: use {{serial}}, {{mac}}, letters, digits and inner \
                 hyphens, for at most {NAME_CHARS_MAX} characters"
            )
        })
    }

    pub fn fill(&self, board: &BoardId) -> String {
        let name = self.text.replace("{serial}", &board.serial);
        name.replace("{mac}", &board.mac)
    }
}

/// The values of a pattern's placeholders.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct BoardId {
    serial: String,
    mac: String,
}

impl BoardId {
    /// The MAC address stands in for a serial number that is missing or all zeros.
    pub fn new(serial: Option<String>, mac: &str) -> Self {
        let end = |text: &str, count: usize| {
            let mut text = text.to_ascii_lowercase();
            text.retain(|c| c.is_ascii_alphanumeric());
            text.split_off(text.len().saturating_sub(count))
        };
        let serial = serial.map(|serial| end(&serial, SERIAL_CHARS));
        let serial = serial.filter(|serial| serial.contains(|c| c != '0'));
        Self {
            serial: serial.unwrap_or_else(|| end(mac, SERIAL_CHARS)),
            mac: end(mac, MAC_CHARS),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_filled_from_the_serial_number_or_else_the_mac_address() {
        let pattern = Pattern::parse("pi-{serial}-{mac}").unwrap();
        let name = |serial: Option<&str>| {
            pattern.fill(&BoardId::new(serial.map(str::to_owned), "dca632112233"))
        };
        assert_eq!(name(Some("10000000ABCDEF12\0")), "pi-abcdef12-112233");
        for missing in [None, Some("0000000000000000\0"), Some("")] {
            assert_eq!(name(missing), "pi-32112233-112233");
        }
        for bad in [
            "",
            "a b",
            "-a",
            "a-",
            "a.b",
            "{id}",
            "a\n",
            &"{serial}".repeat(8),
        ] {
            assert!(Pattern::parse(bad).is_err(), "{bad}");
        }
    }
}
