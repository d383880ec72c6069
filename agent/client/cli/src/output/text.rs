//! Keeps foreign text from acting on the terminal.

/// Spells out each control character but the line feed and the tab.
pub(crate) fn printable(text: &str) -> String {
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
