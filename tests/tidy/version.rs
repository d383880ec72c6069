//! Checks that the source has a version of its own, so that users can tell which binary a node runs.

use crate::source;
use std::fs;

const COMMITS: &str = "tests/compat/released/commits.txt";

/// Returns the numbers of a version, without a suffix such as `-rc1`.
fn numbers(version: &str) -> Vec<u32> {
    let parts = version.split(['.', '-', '+']).take(3);
    let parse = |part: &str| part.parse().expect("a version is MAJOR.MINOR.PATCH");
    parts.map(parse).collect()
}

/// Says why the source must not have `version`, given the texts of `COMMITS` and the changelog.
fn conflict(version: &str, commits: &str, changelog: &str) -> Option<String> {
    let released = skep_compat::parse_commits(commits);
    assert!(!released.is_empty(), "{COMMITS} lists no commit");
    for skep_compat::Released {
        commit, printed, ..
    } in released
    {
        if printed == version || numbers(&printed) > numbers(version) {
            return Some(format!("the released commit {commit} prints {printed}"));
        }
    }
    // This notices a version that was released, and not added to the list.
    let has_heading = |title| {
        let mut headings = changelog
            .lines()
            .filter_map(|line| line.strip_prefix("## "));
        headings.any(|heading| heading.split(' ').next() == Some(title))
    };
    let is_amended = has_heading(version) && has_heading("Unreleased");
    is_amended.then(|| format!("the changelog has changes after {version}"))
}

#[test]
fn no_released_commit_has_printed_this_version() {
    let read = |path| fs::read_to_string(source::root().join(path)).expect(path);
    let version = env!("CARGO_PKG_VERSION");
    if let Some(reason) = conflict(version, &read(COMMITS), &read("docs/CHANGELOG.md")) {
        panic!("Cargo.toml: the version is {version}, but {reason}: raise it");
    }
}

#[test]
fn a_released_or_earlier_version_is_refused() {
    let commit = "a".repeat(40);
    let commits = format!("# comment\n{commit} 0.2.0 A\n{commit} 0.9.0-rc1 B\n");
    for (version, changelog, is_refused) in [
        ("0.2.0", "", true),
        ("0.8.0", "", true),
        ("0.9.0-rc1", "", true),
        ("0.9.0", "## Unreleased\n## 0.9.0-rc1 (date)", false),
        ("0.10.0", "## 0.10.0 (date)", false),
        ("0.10.0", "## Unreleased\n## 0.10.0 (date)", true),
    ] {
        let reason = conflict(version, &commits, changelog);
        assert_eq!(reason.is_some(), is_refused, "{version}: {reason:?}");
    }
}
