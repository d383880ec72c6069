//! Tests the third-party notices in the release packages.

use super::board::{Board, TIMEOUT};
use skep_images::release::extract_binary;
use skep_tests::{Packages, root, run, run_with_timeout, skep, write_script};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::process::Command;

/// Prints the crates that a binary names in the locations of its panics.
const CRATES_IN_BINARY: &str = r#"grep -aoE '/registry/src/[^/]+/[A-Za-z0-9_-]+-[0-9]+\.' "$0" |
    sed -E 's|.*/||; s/-[0-9]+\.$//' | sort -u"#;
/// Crates that only the standard library links. Its entry covers them.
const STD_CRATES: [&str; 2] = ["hashbrown", "rustc-demangle"];

fn sh(script: &str, file: &Path) -> String {
    let mut shell = Command::new("sh");
    shell.env("LC_ALL", "C").args(["-ec", script]).arg(file);
    run(&mut shell).ok().to_owned()
}

/// Returns the entry whose first line starts with `name`, followed by the texts that it refers to.
fn notice_of(notices: &str, name: &str) -> String {
    let mut parts = notices.split("\n======== Text ");
    let mut entries = parts.next().unwrap().split("\n\n");
    let texts: Vec<_> = parts.collect();
    let entry = entries.find(|entry| entry.starts_with(name));
    let entry = entry.unwrap_or_else(|| panic!("no entry for {name}"));
    let numbers = entry
        .lines()
        .filter_map(|line| line.strip_prefix("  Text ")?.split_once(':'));
    let used: Vec<_> = numbers
        .map(|(number, _)| texts[number.parse::<usize>().unwrap() - 1])
        .collect();
    assert!(!used.is_empty(), "no licence text in: {entry}");
    format!("{entry}\n{}", used.concat())
}

#[test]
fn both_packages_have_a_notice_for_all_code_in_the_binary() {
    let board = Board::new();
    let Packages { deb, archive } = Packages::build(&board.dir());
    let notices = sh(
        r#"tar -xOf "$0" --wildcards '*/share/doc/skep/THIRD-PARTY-NOTICES'"#,
        &archive,
    );
    let copyright = sh(
        r#"dpkg-deb --fsys-tarfile "$0" | tar -xO ./usr/share/doc/skep/copyright"#,
        &deb,
    );
    assert!(copyright.trim_start().starts_with("Apache License"));
    assert!(copyright.ends_with(&notices));

    let linked = sh(CRATES_IN_BINARY, &skep());
    let linked: BTreeSet<_> = linked.lines().collect();
    assert!(linked.contains("raft"), "{linked:?}");
    for name in linked.iter().filter(|name| !STD_CRATES.contains(name)) {
        notice_of(&notices, &format!("{name} "));
    }
    for (name, words) in [
        ("The Rust standard library", "UNICODE LICENSE"),
        ("musl", "Rich Felker"),
        ("Zig", "Zig contributors"),
        ("foca ", "available under the MPL as the crate foca"),
        ("pathrs ", "Mozilla Public License Version 2.0"),
        // Its licence files are in several directories.
        ("ring ", "third_party/fiat/LICENSE"),
        // These two have no licence file.
        ("libcontainer ", "Apache License"),
        ("prctl ", "Permission is hereby granted"),
    ] {
        let notice = notice_of(&notices, name);
        assert!(notice.contains(words), "{words}: {notice}");
    }
    // A macro, a crate of the tests, and a path of this machine.
    for absent in ["\nserde_derive ", "\nlibfuzzer-sys ", "/registry/src/"] {
        assert!(!notices.contains(absent), "{absent}");
    }

    // `swarm upgrade` and `skep card` read an archive this way.
    let contents = extract_binary(File::open(archive).unwrap(), &mut io::sink()).unwrap();
    assert!(contents.has_installer);
}

#[test]
fn a_crate_without_a_licence_text_stops_the_packaging() {
    let board = Board::new();
    let empty = board.dir().join("empty");
    let dist = board.dir().join("dist");
    fs::create_dir(&empty).unwrap();
    let moved = format!(
        r#"{} "$@" | sed 's|"[^"]*/foca-[^/"]*/Cargo.toml"|"{}/Cargo.toml"|'"#,
        env!("CARGO"),
        empty.display()
    );
    write_script(&board.dir().join("host/cargo"), &moved);
    let mut package = board.with_ssh(root().join("cross/package"));
    package.env("SKEP_BIN", skep()).env("SKEP_DIST", &dist);
    let output = run_with_timeout(TIMEOUT, &mut package);
    output.fails_with("has no licence file, and there is no standard text for 'MPL-2.0'");
    assert!(output.err.contains("notices: foca "), "{output}");
    assert_eq!(fs::read_dir(dist).unwrap().count(), 0);
}
