//! The layout of the repository, and that the docs' map and links match it.

use crate::layering::report;
use crate::source;
use std::collections::BTreeSet;
use std::fs;

/// The allowed top-level entries: the product's directories and files that tools require.
const TOP_LEVEL: &[&str] = &[
    ".cargo",
    ".ci",
    ".git",
    ".github",
    ".gitignore",
    "Cargo.lock",
    "Cargo.toml",
    "LICENSE",
    "README.md",
    "agent",
    "clippy.toml",
    "control",
    "cross",
    "deny.toml",
    "docs",
    "images",
    "target",
    "tests",
];

#[test]
fn top_level_has_only_allowed_entries() {
    let mut violations = Vec::new();
    for entry in fs::read_dir(source::root()).expect("the root can be read") {
        let name = entry.expect("an entry can be read").file_name();
        let name = name.to_string_lossy().into_owned();
        if !TOP_LEVEL.contains(&name.as_str()) {
            violations.push(format!(
                "{name}: give it a place in agent, control, images, cross or tests"
            ));
        }
    }
    report("the top level is closed", &violations);
}

/// The module header is the first thing that a reader sees, so every file must have one.
#[test]
fn every_file_opens_with_its_purpose() {
    let mut violations = Vec::new();
    for file in source::rust_files(&["agent/", "control/", "images/", "tests/"]) {
        let first = file.text.lines().find(|line| !line.starts_with("#!["));
        let header = first.unwrap_or_default();
        if !header.starts_with("//! ") || header.len() < "//! A word.".len() {
            violations.push(format!("{}: begin with //! and what it owns", file.path));
        }
    }
    report("module headers", &violations);
}

#[test]
fn shell_is_ascii_and_strict() {
    let mut violations = Vec::new();
    for file in source::files() {
        let Some(first) = file.text.lines().next() else {
            continue;
        };
        if !first.starts_with("#!") || !first.ends_with("sh") {
            continue;
        }
        for (number, line) in file.text.lines().enumerate() {
            if !line.is_ascii() {
                violations.push(format!("{}:{}: not ASCII", file.path, number + 1));
            }
        }
        let strict = if first.ends_with("bash") {
            "set -euo pipefail"
        } else {
            "set -eu"
        };
        if !file.text.contains(strict) {
            violations.push(format!("{}: lacks {strict}", file.path));
        }
    }
    report("shell scripts", &violations);
}

/// The repository must not contain paths of the machine on which it was written.
#[test]
fn no_machine_paths() {
    // The paths are split so that this file does not match itself.
    let banned = [
        ["/ro", "ot/wt"],
        ["/ro", "ot/target"],
        ["/wo", "rk/"],
        ["/ho", "me/"],
    ];
    let banned = banned.map(|halves| halves.concat());
    let mut violations = Vec::new();
    for file in source::files() {
        for (number, line) in file.text.lines().enumerate() {
            if let Some(path) = banned.iter().find(|path| line.contains(path.as_str())) {
                violations.push(format!("{}:{}: {path}", file.path, number + 1));
            }
        }
    }
    report("machine paths", &violations);
}

/// The map has a row for each source directory, and no other row.
#[test]
fn the_map_lists_every_directory() {
    let root = source::root();
    let page =
        fs::read_to_string(root.join("docs/development/architecture.md")).expect("the page exists");
    let mapped: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("/`"))
        .map(|(path, _)| path)
        .collect();
    let missing = mapped.iter().filter(|path| !root.join(path).is_dir());
    let mut violations: Vec<_> = missing
        .map(|path| format!("{path}: does not exist"))
        .collect();
    for parent in [
        "agent",
        "agent/client",
        "agent/shared",
        "agent/node",
        "agent/src",
        "control",
        "control/src",
        "images",
        "images/src",
        "tests",
    ] {
        for entry in fs::read_dir(root.join(parent)).expect("the directory can be read") {
            let entry = entry.expect("an entry can be read");
            let path = format!("{parent}/{}", entry.file_name().to_string_lossy());
            if entry.path().is_dir() && !mapped.contains(path.as_str()) {
                violations.push(format!("{path}: add it to the map"));
            }
        }
    }
    report("the map in docs/development/architecture.md", &violations);
}

/// Whether a Markdown page has a heading with this anchor.
fn has_anchor(page: &str, anchor: &str) -> bool {
    let headings = page.lines().filter(|line| line.starts_with('#'));
    let mut titles = headings.map(|line| line.trim_start_matches(['#', ' ']));
    // GitHub and mdBook both leave punctuation out.
    let is_punctuation =
        |character: char| !character.is_alphanumeric() && !" -_".contains(character);
    titles.any(|title| {
        let words = title.to_lowercase().replace(is_punctuation, "");
        words.replace(' ', "-") == anchor
    })
}

#[test]
fn links_in_the_docs_resolve_and_the_summary_lists_every_page() {
    let root = source::root();
    let summary =
        fs::read_to_string(root.join("docs/SUMMARY.md")).expect("the summary can be read");
    let mut pages = vec![root.join("README.md")];
    let mut violations = Vec::new();
    for file in source::files() {
        let Some(name) = file
            .path
            .strip_prefix("docs/")
            .filter(|name| name.ends_with(".md"))
        else {
            continue;
        };
        if name != "SUMMARY.md" && !summary.contains(&format!("]({name})")) {
            violations.push(format!("{}: add it to docs/SUMMARY.md", file.path));
        }
        pages.push(root.join(&file.path));
    }
    assert!(pages.len() > 1, "found no page of the manual");
    for page in pages {
        let text = fs::read_to_string(&page).expect("a page can be read");
        let links = text.split("](").skip(1);
        let links = links.filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => Ok(text.clone()),
                file => fs::read(page.with_file_name(file))
                    .map(|bytes| String::from_utf8_lossy(&bytes).into_owned()),
            };
            if !target.is_ok_and(|target| anchor.is_empty() || has_anchor(&target, anchor)) {
                violations.push(format!("{}: broken link {link}", page.display()));
            }
        }
    }
    report("links in the docs", &violations);
}
