//! Decodes stack files and env files, and finds characters that mislead.

use super::error::{ComposeError, Position};

/// Replaces undecodable bytes. YAML forbids this character, so no valid file contains it.
pub(super) const UNDECODABLE: char = '\u{ffff}';
pub(super) const SAVE_AS_UTF8: &str = "is not UTF-8: save the file as UTF-8";

/// Decodes UTF-8, or UTF-16 with a byte order mark.
///
/// Invalid bytes become U+FFFF, and are refused later where they matter: Compose
/// accepts them in the comments of an env file.
pub fn decode(bytes: &[u8]) -> String {
    skep_units::text::transcode(bytes, UNDECODABLE)
}

/// Refuses the value of a variable of the shell in which [`decode`] has marked bytes.
pub fn check_variable(name: &str, value: &str) -> Result<(), String> {
    if value.contains(UNDECODABLE) {
        return Err(format!(
            "the shell's variable {name} is not UTF-8: set it in UTF-8"
        ));
    }
    Ok(())
}

/// Returns the line and column of a byte offset.
pub(super) fn position_at(text: &str, offset: usize) -> Position {
    let before = &text[..offset];
    let line_start = before.rfind('\n').map_or(0, |at| at + 1);
    Position {
        line: before.matches('\n').count() + 1,
        column: before[line_start..].chars().count() + 1,
    }
}

/// Refuses a file with undecodable bytes, or with the NULs of UTF-16 or UTF-32.
pub(super) fn check(text: &str) -> Result<(), ComposeError> {
    match text.find([UNDECODABLE, '\0']) {
        Some(at) => Err(ComposeError::new(
            position_at(text, at),
            format!("this {SAVE_AS_UTF8}"),
        )),
        None => Ok(()),
    }
}

/// Finds a character that looks like a space where YAML needs a real one: in an
/// indentation, or after a key's colon. Web pages and word processors insert them.
pub(super) fn find_fake_space(text: &str) -> Option<ComposeError> {
    let is_fake = |c: char| (c.is_whitespace() && !c.is_ascii()) || c == '\u{200b}';
    text.lines().enumerate().find_map(|(number, line)| {
        let content = line.trim_start_matches([' ', '-']);
        let is_key = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
        let after_key = content.trim_start_matches(is_key).strip_prefix(':');
        let mut rests = [content].into_iter().chain(after_key);
        let rest = rests.find(|rest| rest.starts_with(is_fake))?;
        let position = Position {
            line: number + 1,
            column: line[..line.len() - rest.len()].chars().count() + 1,
        };
        let message = format!(
            "a no-break space or the like (U+{:04X}) stands where YAML needs a space: \
             replace it with an ordinary space",
            u32::from(rest.chars().next()?)
        );
        Some(ComposeError::new(position, message))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn utf16_is_decoded_in_both_byte_orders() {
        let units = || "\u{feff}a: é😀".encode_utf16();
        let little: Vec<u8> = units().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = units().flat_map(u16::to_be_bytes).collect();
        assert_eq!([decode(&little), decode(&big)], ["a: é😀"; 2]);
    }

    #[test]
    fn invalid_bytes_are_reported_with_their_position() {
        let problem = check(&decode(b"a: 1\nb: K\xfcche")).unwrap_err();
        let text = problem.in_file("s.yml").to_string();
        assert_eq!(text, "s.yml:2:5: this is not UTF-8: save the file as UTF-8");
    }

    #[test]
    fn a_no_break_space_counts_only_where_yaml_needs_a_space() {
        let column = |text: &str| find_fake_space(text).map(|problem| problem.position.column);
        assert_eq!(column("a:\n  \u{a0}b: 1"), Some(3));
        assert_eq!(column("a:\u{a0}1"), Some(3));
        assert_eq!(column("-\u{202f}1"), Some(2));
        assert_eq!(column("a: 10\u{a0}kg # x:\u{a0}"), None);
    }
}
