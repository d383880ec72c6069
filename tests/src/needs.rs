//! Refuses an outside program or a sample image that `tests/needs.txt` does not name.
//!
//! Invariant: what this machine happens to have makes no test pass that fails on a fresh one.

use std::ffi::OsStr;
use std::path::Path;

const TABLE: &str = include_str!("../needs.txt");
/// A program in any other directory was made by the build or by a test.
const SYSTEM_DIRS: [&str; 3] = ["/bin", "/sbin", "/usr"];

/// Panics if `program` is an outside program that the running part has not installed.
#[track_caller]
pub(crate) fn check_program(program: &OsStr) {
    let path = Path::new(program);
    let name = path.file_name().unwrap_or_default();
    let is_ours = path.starts_with(crate::root()) || path.starts_with(crate::target());
    let is_systems = SYSTEM_DIRS.iter().any(|dir| path.starts_with(dir)) && !is_ours;
    if name == program || is_systems {
        let is_package = |source: &str| !source.starts_with("samples");
        check("program", &name.to_string_lossy(), is_package);
    }
}

/// Panics if the running part has not made a sample image. `source` is its column in the table.
#[track_caller]
pub(crate) fn check_sample(name: &str, source: &str) {
    check("sample image", name, |listed| listed == source);
}

#[track_caller]
fn check(kind: &str, name: &str, is_source: impl Fn(&str) -> bool) {
    let groups = std::env::var("SKEP_TEST_GROUPS").ok();
    assert!(
        is_listed(name, groups.as_deref(), is_source),
        "tests/needs.txt lacks the {kind} {name}: add it there, to a group of this part ({})",
        groups.as_deref().unwrap_or("any")
    );
}

/// Returns whether a row of these `groups`, or of any group without them, has `name`.
fn is_listed(name: &str, groups: Option<&str>, is_source: impl Fn(&str) -> bool) -> bool {
    let mut rows = TABLE.lines().filter(|line| !line.starts_with('#'));
    rows.any(|row| {
        let mut columns = row.split(' ');
        let group = columns.next().unwrap_or_default();
        groups.is_none_or(|groups| groups.split(' ').any(|used| used == group))
            && columns.next().is_some_and(&is_source)
            && columns.any(|listed| listed == name)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lan::netns_command;
    use crate::{Background, run};
    use std::process::Command;

    #[test]
    fn an_installed_program_that_is_not_listed_is_refused_by_name() {
        // coreutils has `factor`, so every machine has it.
        let ways: [fn(); 4] = [
            || drop(run(&mut Command::new("factor"))),
            || drop(run(&mut Command::new("/usr/bin/factor"))),
            || drop(Background::start(&mut Command::new("factor"))),
            || drop(netns_command("any", &["factor"])),
        ];
        for way in ways {
            let panic = std::panic::catch_unwind(way).unwrap_err();
            let message = panic.downcast::<String>().unwrap();
            assert!(message.contains("lacks the program factor"), "{message}");
        }
    }

    #[test]
    fn a_program_of_another_part_is_not_listed() {
        for (groups, expected) in [
            (Some("build gate"), false),
            (Some("build gate browser"), true),
            (None, true),
        ] {
            assert_eq!(is_listed("chromium", groups, |_| true), expected);
        }
    }
}
