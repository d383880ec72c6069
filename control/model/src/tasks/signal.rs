//! Parses signal names and numbers as Docker does.

/// Signal names without `SIG`, with the numbers that Linux uses on all of skep's targets.
const NAMES: [(&str, i32); 37] = [
    ("ABRT", 6),
    ("ALRM", 14),
    ("BUS", 7),
    ("CHLD", 17),
    ("CLD", 17),
    ("CONT", 18),
    ("FPE", 8),
    ("HUP", 1),
    ("ILL", 4),
    ("INT", 2),
    ("IO", 29),
    ("IOT", 6),
    ("KILL", 9),
    ("PIPE", 13),
    ("POLL", 29),
    ("PROF", 27),
    ("PWR", 30),
    ("QUIT", 3),
    ("SEGV", 11),
    ("STKFLT", 16),
    ("STOP", 19),
    ("SYS", 31),
    ("TERM", 15),
    ("TRAP", 5),
    ("TSTP", 20),
    ("TTIN", 21),
    ("TTOU", 22),
    ("URG", 23),
    ("USR1", 10),
    ("USR2", 12),
    ("VTALRM", 26),
    ("WINCH", 28),
    ("XCPU", 24),
    ("XFSZ", 25),
    ("RTMIN", 34),
    ("RTMAX", 64),
    ("UNUSED", 31),
];
/// The highest signal number.
const SIGNAL_MAX: i32 = 64;

/// Parses a signal such as `TERM`, `sigterm`, `15` or `RTMIN+3`.
pub fn parse_signal(text: &str) -> Option<i32> {
    let upper = text.to_ascii_uppercase();
    let name = upper.trim_prefix("SIG");
    let named = |name: &str| NAMES.iter().find(|it| it.0 == name).map(|it| it.1);
    let number = match (text.parse(), name.split_once(['+', '-'])) {
        (Ok(number), _) => number,
        (_, None) => named(name)?,
        (_, Some((base @ ("RTMIN" | "RTMAX"), offset))) => {
            if name.contains('+') {
                named(base)?.saturating_add(offset.parse().ok()?)
            } else {
                named(base)?.saturating_sub(offset.parse().ok()?)
            }
        }
        _ => return None,
    };
    (1..=SIGNAL_MAX).contains(&number).then_some(number)
}
