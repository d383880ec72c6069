//! Parses booleans and integers as Go's flag parser does.

/// Parses a boolean like Go's `strconv.ParseBool`.
pub(crate) fn parse_bool(value: &str) -> Result<bool, String> {
    match value {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(strconv_error("ParseBool", value)),
    }
}

/// Parses a decimal or `0x` hexadecimal integer.
pub(crate) fn parse_int(value: &str) -> Result<i64, String> {
    let (negative, digits) = match value.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, value),
    };
    let parsed = match digits.strip_prefix("0x") {
        Some(hex) => i64::from_str_radix(hex, 16),
        None => digits.parse::<i64>(),
    };
    parsed
        .map(|n| if negative { -n } else { n })
        .map_err(|_| strconv_error("ParseInt", value))
}

/// Returns the syntax error of Go's `strconv` function `function`.
pub(crate) fn strconv_error(function: &str, value: &str) -> String {
    format!("strconv.{function}: parsing {value:?}: invalid syntax")
}
