//! Reads the stack of a bundle from before 0.3.0, where it differs from what libyaml accepts.

use super::scan_error;

/// Returns a bundle's stack with the indentation stated for each block scalar that begins with a
/// tab. libyaml cannot detect that one, and the printer has always indented by two.
pub fn read_printed(mut text: String) -> String {
    // Today's printer quotes such a text, so most stacks need no scan.
    while text.contains(" \t")
        && let Some(error) = scan_error(&text)
        && error.context() == Some("while scanning a block scalar")
        && let Some(header) = error.context_mark().map(|mark| mark.index as usize)
        && let Some(rest) = text.get(header..).and_then(|rest| rest.strip_prefix('|'))
        && rest.starts_with(['\n', '-', '+'])
        && !rest.trim_start_matches(['-', '+']).starts_with('2')
    {
        text.insert(header + 1, '2');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::super::{print, read};
    use super::*;
    use crate::yaml::node::Value;

    #[test]
    fn a_block_scalar_that_begins_with_a_tab_keeps_its_text() {
        let quoted = "a:\n  é: \"\\tb |\\n\\tc\"\n  d:\n    - \"\\te\\n\"\n";
        let read = |text: &str| read::read_document(text).map(|(entries, _)| Value::Map(entries));
        let old = print::print_document::<false>(&read(quoted).unwrap());
        assert!(read(&old).is_err(), "{old}");
        let again = read(&read_printed(old)).unwrap();
        assert_eq!(print::print_document::<true>(&again), quoted);
    }
}
