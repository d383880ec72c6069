//! Splits a command line into arguments as a shell does. Handles only quotes, backslashes and
//! comments.

/// Splits `line` into arguments. Fails on an unclosed quote or a trailing backslash.
pub(super) fn split(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    // The current argument. Empty quotes give an empty argument, hence the `Option`.
    let mut word: Option<String> = None;
    let mut rest = line.chars();
    while let Some(c) = rest.next() {
        match c {
            ' ' | '\t' | '\r' | '\n' => words.extend(word.take()),
            '#' if word.is_none() => {
                rest.by_ref().find(|c| *c == '\n');
            }
            '\'' => {
                let word = word.get_or_insert_default();
                loop {
                    match rest.next().ok_or(UNCLOSED_QUOTE)? {
                        '\'' => break,
                        c => word.push(c),
                    }
                }
            }
            '"' => {
                let word = word.get_or_insert_default();
                loop {
                    match rest.next().ok_or(UNCLOSED_QUOTE)? {
                        '"' => break,
                        '\\' => word.push(rest.next().ok_or(TRAILING_BACKSLASH)?),
                        c => word.push(c),
                    }
                }
            }
            '\\' => {
                let c = rest.next().ok_or(TRAILING_BACKSLASH)?;
                word.get_or_insert_default().push(c);
            }
            c => word.get_or_insert_default().push(c),
        }
    }
    words.extend(word);
    Ok(words)
}

const UNCLOSED_QUOTE: &str = "a quote is not closed: EOF found when expecting closing quote";
const TRAILING_BACKSLASH: &str = "ends in a backslash: EOF found after escape character";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_line_is_split_as_in_a_shell() {
        let words = |line| split(line).map_err(|_| ());
        let ok = |words: &[&str]| Ok(words.iter().map(|w| (*w).to_owned()).collect());
        assert_eq!(
            words("a 'b  c' \"d\\\"e\"f g\\ h"),
            ok(&["a", "b  c", "d\"ef", "g h"])
        );
        assert_eq!(words("a '' b#c #d\ne"), ok(&["a", "", "b#c", "e"]));
        assert_eq!(words("  \n\t"), ok(&[]));
        assert_eq!(words("'\\'"), ok(&["\\"]));
        assert_eq!(words("a 'b"), Err(()));
        assert_eq!(words("a \\"), Err(()));
    }
}
