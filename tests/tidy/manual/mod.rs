//! Checks that each label, command and flag exists that the README, the manual or an example names,
//! and that the pages keep to the glossary.

mod commands;
mod labels;
mod markdown;

use crate::layering::report;
use crate::source::{self, Source};
use commands::{Commands, Findings};
use labels::Labels;
use markdown::{Kind, Passage};

/// The manual has hundreds of labels and of flags. A check that finds fewer has stopped reading it.
const CHECKED_MIN: usize = 100;

/// Words that only some pages have a use for.
struct Reserved {
    words: &'static [&'static str],
    pages: &'static [&'static str],
    advice: &'static str,
}

const RESERVED: &[Reserved] = &[
    Reserved {
        words: &["0.1.0", "0.2.0"],
        pages: &["CHANGELOG", "benchmarks", "compatibility", "testing"],
        advice: "put the note under \"When you upgrade\" in docs/CHANGELOG.md",
    },
    Reserved {
        words: &["replica", "replicas"],
        pages: &[
            "CHANGELOG",
            "README",
            "architecture",
            "backup",
            "benchmarks",
            "compatibility",
            "failures-and-data",
            "fleet",
            "glossary",
            "replicated-volumes",
            "security",
            "testing",
            "three-boards",
            "protect-a-database",
            "data",
            "conditions",
            "upgrades",
        ],
        advice: "a service has tasks; if this is a volume's replica, add the page to RESERVED",
    },
];

fn text_of<'a>(files: &'a [Source], path: &str) -> &'a str {
    let file = files.iter().find(|file| file.path == path);
    &file.unwrap_or_else(|| panic!("{path} is missing")).text
}

/// Returns the README, the pages and the examples.
fn manual(files: &[Source]) -> impl Iterator<Item = &Source> {
    let is_manual = |file: &&Source| file.path == "README.md" || file.path.starts_with("docs/");
    files.iter().filter(is_manual)
}

fn passages(file: &Source) -> Vec<Passage> {
    if file.path.ends_with(".md") {
        markdown::passages(&file.text)
    } else {
        markdown::example_passages(&file.text)
    }
}

#[test]
fn every_label_in_the_manual_exists() {
    let files = source::files();
    let labels = Labels::read(&files);
    let mut checked = 0;
    let mut violations = Vec::new();
    for file in manual(&files) {
        for (line, text) in (1..).zip(file.text.lines()) {
            for name in labels::names(text) {
                checked += 1;
                if !labels.has(name) {
                    violations.push(format!("{}:{line}: skep has no {name}", file.path));
                }
            }
        }
    }
    report("labels in the manual", &violations);
    assert!(checked >= CHECKED_MIN, "found only {checked} labels");
}

#[test]
fn every_command_and_flag_in_the_manual_exists() {
    let files = source::files();
    let commands = Commands::read(&files);
    let mut findings = Findings::default();
    let mut violations = Vec::new();
    for file in manual(&files) {
        let lines: Vec<&str> = file.text.lines().collect();
        for passage in passages(file) {
            // That table lists what skep lacks, and a test of the clients checks it.
            if file.path == "docs/reference/docker.md" && lines[passage.line - 1].starts_with('|') {
                continue;
            }
            commands.check(&passage, &mut findings);
            for mistake in findings.mistakes.drain(..) {
                violations.push(format!("{}:{}: {mistake}", file.path, passage.line));
            }
        }
    }
    report("commands and flags in the manual", &violations);
    let checked = findings.command_flags.min(findings.bare_flags);
    assert!(checked >= CHECKED_MIN, "found only {checked} flags");
}

/// Code may have Docker's names, such as `--replicas`, and so may the generated reference.
#[test]
fn reserved_words_stay_on_their_pages() {
    let files = source::files();
    let mut allowed_uses = 0;
    let mut violations = Vec::new();
    for file in manual(&files).filter(|file| !file.text.contains("<!-- Generated")) {
        let page = file.path.rsplit('/').next().unwrap_or_default();
        let page = page.trim_end_matches(".md");
        for passage in passages(file) {
            if passage.kind != Kind::Prose {
                continue;
            }
            let text = passage.text.to_lowercase();
            for reserved in RESERVED {
                let is_used = |word: &&&str| source::word_offsets(&text, word).next().is_some();
                match reserved.words.iter().find(is_used) {
                    Some(_) if reserved.pages.contains(&page) => allowed_uses += 1,
                    Some(word) => violations.push(format!(
                        "{}:{}: \"{word}\": {}",
                        file.path, passage.line, reserved.advice
                    )),
                    None => {}
                }
            }
        }
    }
    report("terms of the manual", &violations);
    assert!(allowed_uses > 0, "found none of the words on any page");
}

#[test]
fn wrong_labels_are_found() {
    let labels = Labels::read(&source::files());
    for (text, wrong) in [
        ("[`skep.store=all`](security.md)", Some("skep.store")),
        ("skep.autoscale.most: 3", Some("skep.autoscale.most")),
        ("engine.labels.skep.clok==set", Some("skep.clok")),
        ("x-skep-packed: false", Some("x-skep-packed")),
        ("x-skep-pack: false, or skep.store-on-disk.", None),
        ("skep.meta.lb/maxconn=5, `skep.meta.*`, `x-skep-*`", None),
        ("skep.toml, share/skep.fish, shop.skep.done", None),
    ] {
        let found = labels::names(text).find(|name| !labels.has(name));
        assert_eq!(found, wrong, "{text}");
    }
}

#[test]
fn wrong_commands_and_flags_are_found() {
    let commands = Commands::read(&source::files());
    let no_fast = "`skep service update` has no --fast";
    for (page, expected) in [
        ("`--node-name`", "no command or script has --node-name"),
        ("Give --fast.", "no command or script has --fast"),
        ("    FLAGS=\"--fast\"", "no command or script has --fast"),
        ("`skep agent --force`", "`skep agent` has no --force"),
        ("`skep --force ps`", "`skep` has no --force"),
        ("`skep ps -aZ`", "`skep ps` has no -Z"),
        ("`skep node eject`", "no command `skep node eject`"),
        ("Run `service update\n  --fast`.", no_fast),
        ("    skep -H x service update \\\n    web --fast", no_fast),
        ("```\n$ ls | A=b skep service update --fast\n```", no_fast),
        (
            "`cross/build [--sign]`",
            "the comment at the top of cross/build has no --sign",
        ),
        ("    skep run -it --name x web ls --color  # --fast", ""),
        ("`skep stack`, `tar --xattrs`, `--limit-memory`", ""),
    ] {
        let mut findings = Findings::default();
        for passage in markdown::passages(page) {
            commands.check(&passage, &mut findings);
        }
        assert_eq!(findings.mistakes.join("; "), expected, "{page}");
    }
    for example in [
        "#   skep service update --fast",
        "# Run: skep service update --fast",
        "  command: skep ps; skep service update --fast",
    ] {
        let mut findings = Findings::default();
        for passage in markdown::example_passages(example) {
            commands.check(&passage, &mut findings);
        }
        assert_eq!(findings.mistakes, [no_fast], "{example}");
    }
}
