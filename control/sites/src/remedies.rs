//! Rewrites the remedy of a site's condition for an owner who cannot reach that site.
//!
//! Invariant: a stolen card can write any remedy, so each word of a command is quoted for the shell.

use skep_model::health::{Condition, Kind};
use skep_units::shell_word;

/// The guide's section on backups at sites.
const BACKUP_ADVICE: &str = "the site's backup service (docs/guides/repair-a-site.md)";

/// Returns the words as a command line for a POSIX shell.
pub fn command_line(words: &[impl AsRef<str>]) -> String {
    let quoted = words.iter().map(|word| match word.as_ref() {
        "" => "''".to_owned(),
        word => shell_word(word),
    });
    quoted.collect::<Vec<_>>().join(" ")
}

/// Returns the remedy with commands that work on the owner's computer.
pub fn remedy_at(condition: &Condition, dir: &str, site: &str) -> String {
    let sites_run = command_line(&["skep", "sites", "run", dir, site, "--"]);
    if condition.kind == Kind::BackupOverdue {
        return format!("add or repair {BACKUP_ADVICE}");
    }
    let mut remedy = String::new();
    for (index, part) in condition.remedy.split('`').enumerate() {
        let words: Vec<_> = part.split_whitespace().collect();
        match words[..] {
            _ if index % 2 == 0 => remedy += part,
            // These need a file, or the clock, of the computer on which they run.
            ["skep", "backup", "restore", ..] => {
                remedy += &format!("a restore by {BACKUP_ADVICE}");
            }
            ["skep", "fleet", "set-clock"] => {
                remedy += "an NTP client that the site's router lets out"
            }
            ["skep", ref args @ ..] => remedy += &format!("`{sites_run} {}`", command_line(args)),
            _ => remedy += &format!("`{}`", command_line(&words)),
        }
    }
    remedy
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_goes_through_sites_run_as_plain_words() {
        for (remedy, expected) in [
            (
                "run `skep node rm a`.",
                "run `skep sites run 'my shops' bonn -- node rm a`.",
            ),
            (
                "`skep ps;reboot $(id)`",
                "`skep sites run 'my shops' bonn -- 'ps;reboot' '$(id)'`",
            ),
            ("cool it", "cool it"),
        ] {
            let condition = Condition {
                remedy: remedy.to_owned(),
                ..Condition::default()
            };
            assert_eq!(remedy_at(&condition, "my shops", "bonn"), expected);
        }
    }
}
