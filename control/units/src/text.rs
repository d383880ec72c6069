//! The decoder of every small text file that people save, whichever editor or shell wrote it.
//!
//! Data is not text: the content of a secret or a config, and a signed file, stay as they are.

/// Decodes UTF-8, or UTF-16 with a byte order mark. Drops the mark and turns CRLF into LF. Invalid
/// bytes become U+FFFD.
pub fn decode(bytes: &[u8]) -> String {
    transcode(bytes, char::REPLACEMENT_CHARACTER).replace("\r\n", "\n")
}

/// Like [`decode`], for a format that has its own rules for line ends. Invalid bytes become
/// `invalid`.
pub fn transcode(bytes: &[u8], invalid: char) -> String {
    let utf16 = |rest: &[u8], unit: fn([u8; 2]) -> u16| -> String {
        let (units, odd) = rest.as_chunks();
        let chars = char::decode_utf16(units.iter().copied().map(unit));
        let chars = chars.map(|c| c.unwrap_or(invalid));
        chars.chain(odd.iter().map(|_| invalid)).collect()
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => {
            let mut text = String::with_capacity(rest.len());
            for chunk in rest.utf8_chunks() {
                text += chunk.valid();
                text.extend(chunk.invalid().first().map(|_| invalid));
            }
            text
        }
    }
}

/// Spells out each control character but the line feed and the tab, so that foreign text cannot
/// act on a terminal.
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.replace("\r\n", "\n").chars() {
        if letter.is_control() && !"\n\t".contains(letter) {
            shown.extend(letter.escape_default())
        } else {
            shown.push(letter)
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_escape_sequence_is_shown_and_not_obeyed() {
        assert_eq!(printable("a\x1b[2J\rb\r\n\tü"), "a\\u{1b}[2J\\rb\n\tü");
    }
}
