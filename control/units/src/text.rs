//! The decoder of every small text file that people save, whichever editor or shell wrote it.
//!
//! Data is not text: the content of a secret or a config, and a signed file, stay as they are.

use encoding_rs::{Encoding, UTF_8, UTF_16LE};
use std::char::REPLACEMENT_CHARACTER;

/// Stands for undecodable bytes. It is a noncharacter, so no text has it.
const UNDECODABLE: char = '\u{ffff}';

/// A file in another encoding. It does not name that, and a guess would give wrong letters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is not UTF-8: save the file as UTF-8")]
pub struct NotText {
    /// The first line that does not decode, counted from 1.
    pub line: usize,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Drops the mark and turns CRLF into LF.
pub fn decode(bytes: &[u8]) -> Result<String, NotText> {
    let text = transcode(bytes, UNDECODABLE);
    match text.lines().position(|line| line.contains(UNDECODABLE)) {
        Some(index) => Err(NotText { line: index + 1 }),
        None => Ok(text.replace("\r\n", "\n")),
    }
}

/// Like [`decode`], but undecodable bytes become U+FFFD. It is for a search, and for a format whose
/// comments may hold any bytes. That format's parser must refuse the character elsewhere.
pub fn decode_marking(bytes: &[u8]) -> String {
    transcode(bytes, REPLACEMENT_CHARACTER).replace("\r\n", "\n")
}

/// Like [`decode_marking`], for a format that has its own rules for line ends. Undecodable bytes
/// become `invalid`.
pub fn transcode(bytes: &[u8], invalid: char) -> String {
    let (encoding, mark_length) = Encoding::for_bom(bytes).unwrap_or((UTF_8, 0));
    let bytes = &bytes[mark_length..];
    // The standard library converts, because any decoder of encoding_rs links the tables of all its
    // legacy encodings, which take 155 kB.
    if encoding == UTF_8 {
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            text += chunk.valid();
            text.extend(chunk.invalid().first().map(|_| invalid));
        }
        return text;
    }
    let unit = if encoding == UTF_16LE {
        u16::from_le_bytes
    } else {
        u16::from_be_bytes
    };
    let (units, odd) = bytes.as_chunks();
    let chars = char::decode_utf16(units.iter().copied().map(unit));
    let chars = chars.map(|c| c.unwrap_or(invalid));
    chars.chain(odd.iter().map(|_| invalid)).collect()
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
    fn the_byte_order_mark_names_the_encoding() {
        let marked = "\u{feff}é\r\n😀";
        let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [marked.as_bytes(), &marked.as_bytes()[3..], &little, &big] {
            assert_eq!(decode(bytes).unwrap(), "é\n😀");
        }
    }

    #[test]
    fn what_does_not_decode_is_refused_with_its_line() {
        assert_eq!(decode(b"a\r\nK\xfcche"), Err(NotText { line: 2 }));
        // Half of a unit, and half of a surrogate pair.
        assert_eq!(decode(b"\xff\xfea\0b"), Err(NotText { line: 1 }));
        assert_eq!(decode(b"\xff\xfe\n\0\0\xd8"), Err(NotText { line: 2 }));
    }

    #[test]
    fn an_escape_sequence_is_shown_and_not_obeyed() {
        assert_eq!(printable("a\x1b[2J\rb\r\n\tü"), "a\\u{1b}[2J\\rb\n\tü");
    }
}
