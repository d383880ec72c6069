//! The records of a PAX header, `LENGTH KEY=VALUE\n`, and the encodings of their values.
//!
//! Invariant: only its length delimits a record, because a value may hold any byte.

use crate::Time;
use std::str::FromStr;

/// The prefix of the key of an extended attribute.
pub(crate) const XATTR_PREFIX: &[u8] = b"SCHILY.xattr.";
const NANOS_PER_SECOND: u32 = 1_000_000_000;

/// Removes the first record, and returns its key and value.
pub(crate) fn take_record<'a>(records: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (length, _) = split_once(records, b' ')?;
    let (_, record) = split_once(records.split_off(..number::<usize>(length)?)?, b' ')?;
    split_once(record.strip_suffix(b"\n")?, b'=')
}

/// Encodes a record. Its length counts its own digits.
pub(crate) fn record(key: &[u8], value: &[u8]) -> Vec<u8> {
    let digits = |number: usize| number.ilog10() as usize + 1;
    let rest = key.len() + value.len() + b" =\n".len();
    let length = rest + digits(rest + digits(rest));
    [format!("{length} ").as_bytes(), key, b"=", value, b"\n"].concat()
}

fn split_once(bytes: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let mut parts = bytes.splitn(2, |byte| *byte == separator);
    parts.next().zip(parts.next())
}

pub(crate) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Parses decimal seconds with an optional fraction.
pub(crate) fn parse_time(text: &[u8]) -> Option<Time> {
    let (seconds, fraction) = split_once(text, b'.').unwrap_or((text, b""));
    let seconds: i64 = number(seconds)?;
    let nanos: u32 = number(&[fraction, b"000000000"].concat()[..9])?;
    if nanos == 0 || !text.starts_with(b"-") {
        return Some(Time { seconds, nanos });
    }
    Some(Time {
        seconds: seconds.checked_sub(1)?,
        nanos: NANOS_PER_SECOND - nanos,
    })
}

pub(crate) fn format_time(Time { seconds, nanos }: Time) -> String {
    if seconds < 0 && nanos > 0 {
        format!("-{}.{:09}", -(seconds + 1), NANOS_PER_SECOND - nanos)
    } else {
        format!("{seconds}.{nanos:09}")
    }
}

/// Decodes GNU tar's two escapes in an attribute's name.
pub(crate) fn unescape(mut text: &[u8]) -> Vec<u8> {
    let mut name = Vec::new();
    loop {
        let (byte, rest) = match text {
            [b'%', b'2', b'5', rest @ ..] => (b'%', rest),
            [b'%', b'3', b'D', rest @ ..] => (b'=', rest),
            [byte, rest @ ..] => (*byte, rest),
            [] => return name,
        };
        name.push(byte);
        text = rest;
    }
}

/// Escapes only what would be misread, because Go and Python decode no escapes.
pub(crate) fn escape(name: &[u8]) -> Vec<u8> {
    let mut text = Vec::new();
    for (index, byte) in name.iter().enumerate() {
        match &name[index..] {
            [b'%', b'2', b'5', ..] | [b'%', b'3', b'D', ..] => text.extend(b"%25"),
            [b'=', ..] => text.extend(b"%3D"),
            _ => text.push(*byte),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_have_fractions_and_signs() {
        for (text, seconds, nanos) in [
            ("12.5", 12, 500_000_000),
            ("12", 12, 0),
            ("-1.25", -2, 750_000_000),
            ("-0.5", -1, 500_000_000),
            ("12.1234567891", 12, 123_456_789),
        ] {
            let time = Time { seconds, nanos };
            assert_eq!(parse_time(text.as_bytes()), Some(time), "{text}");
            assert_eq!(parse_time(format_time(time).as_bytes()), Some(time));
        }
        assert_eq!(parse_time(b"x"), None);
    }

    #[test]
    fn a_record_of_any_length_reads_back() {
        for length in 0..1100 {
            let value = vec![b'\n'; length];
            let encoded = record(b"key", &value);
            let mut rest = encoded.as_slice();
            assert_eq!(take_record(&mut rest), Some((&b"key"[..], &value[..])));
            assert!(rest.is_empty());
        }
    }

    #[test]
    fn attribute_names_read_back() {
        for (name, text) in [
            ("5%", "5%"),
            ("a=b", "a%3Db"),
            ("%25%3D%=", "%2525%253D%%3D"),
        ] {
            assert_eq!(escape(name.as_bytes()), text.as_bytes());
            assert_eq!(unescape(text.as_bytes()), name.as_bytes());
        }
    }
}
