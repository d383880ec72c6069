//! The signals that stop a container, and Docker's error for an invalid one.

use skep_base::error::{Error, Result};
use skep_model::parse_signal;

pub(super) const KILL: i32 = 9;
pub(super) const TERM: i32 = 15;

/// Parses a signal such as `TERM`, `sigterm`, `15` or `RTMIN+3`.
pub(super) fn parse(text: &str) -> Result<i32> {
    parse_signal(text).ok_or_else(|| Error::invalid(format!("invalid signal: {text}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_signal_names_and_numbers() {
        for (text, number) in [
            ("TERM", 15),
            ("sigkill", 9),
            ("1", 1),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
        ] {
            assert_eq!(parse(text).expect(text), number);
        }
        for text in [
            "",
            "NOPE",
            "0",
            "65",
            "RTMIN+40",
            "RTMIN+2147483647",
            "TERM+1",
        ] {
            assert_eq!(
                parse(text).expect_err(text).message,
                format!("invalid signal: {text}")
            );
        }
    }
}
