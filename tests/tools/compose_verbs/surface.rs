//! Checks that skep knows every verb and flag of Compose, if only to refuse it.

use crate::tool_path;
use skep_tests::{run, skep};
use std::collections::BTreeSet;
use std::process::Command;

/// Returns the flags that a help text lists, each as `-x` or `--name`, with `-x` only beside its name.
fn flags(help: &str) -> BTreeSet<String> {
    let mut flags = BTreeSet::new();
    for line in help
        .lines()
        .filter(|line| line.starts_with("  -") || line.starts_with("      --"))
    {
        let mut words = line.split_whitespace();
        let first = words.next().unwrap_or_default();
        let long = if first.ends_with(',') {
            words.next().unwrap_or_default()
        } else {
            first
        };
        // Compose writes --no-TTY, and reads it in any case.
        flags.insert(long.to_lowercase());
        if first != long {
            flags.insert(format!("{first} {}", long.to_lowercase()));
        }
    }
    flags
}

#[test]
fn every_verb_and_flag_works_or_is_refused_by_its_name() {
    let theirs = |words: &[&str]| {
        run(Command::new(tool_path("docker-compose"))
            .args(words)
            .arg("--help"))
    };
    let ours = |words: &[&str]| run(Command::new(skep()).arg("compose").args(words));
    let overview = theirs(&[]).out;
    let shared = flags(&ours(&["--help"]).out);
    let mut unknown: Vec<String> = flags(&overview).difference(&shared).cloned().collect();
    let (_, commands) = overview.split_once("Commands:").expect("a list of verbs");
    let verbs = commands.lines().filter(|line| line.starts_with("  "));
    let verbs: Vec<&str> = verbs
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    assert!(verbs.len() > 30, "{verbs:?}");
    for verb in verbs {
        let help = ours(&[verb, "--help"]);
        if help
            .err
            .contains(&format!("skep compose {verb} is not supported: "))
        {
            help.fails();
            continue;
        }
        let known = &flags(help.ok()) | &shared;
        let missing = &flags(&theirs(&[verb]).out) - &known;
        unknown.extend(missing.iter().map(|flag| format!("{verb} {flag}")));
    }
    assert_eq!(unknown, [""; 0]);
}
