//! Holds the public items of `skep-control` and `skep-images` to a committed listing, so that none is
//! added, changed or removed by accident.
//!
//! It parses the sources, which needs neither a nightly rustdoc nor another compilation. So it sees
//! no auto traits, and no members of a type that has no public path.

mod entries;
mod macros;
mod names;
mod signatures;

use crate::layering::report;
use crate::source;
use names::Workspace;
use std::collections::BTreeSet;
use std::fs;

const LISTING: &str = "tests/tidy/public_api/listing.txt";
const PUBLIC_CRATES: [&str; 2] = ["skep_control", "skep_images"];
/// The sources of those crates, and of the crates whose items they re-export.
const SOURCES: [(&str, &str); 6] = [
    ("skep_control", "control/src"),
    ("skep_units", "control/units/src"),
    ("skep_images", "images/src"),
    ("skep_http", "images/http/src"),
    ("skep_text_file", "images/text-file/src"),
    ("skep_tree", "images/tree/src"),
];

#[test]
fn the_public_items_are_those_of_the_listing() {
    let mut workspace = Workspace::default();
    for (name, dir) in SOURCES {
        let dir = source::root().join(dir);
        workspace.add_module(name, names::parse(&dir.join("lib.rs")), &dir);
    }
    workspace.resolve_imports();
    let entries = entries::list(&workspace, &PUBLIC_CRATES);

    // This comes first, so that writing the listing again excuses no removal. A released member may
    // live on under an alias of its type, but is recorded only once.
    let is_recording = skep_compat::should_record("released/rust-items.txt");
    let kept = entries
        .iter()
        .filter(|entry| !(is_recording && entry.is_repeat));
    skep_compat::names("rust-items", kept.map(|entry| entry.path.clone()));

    let current = lines(&entries);
    let path = source::root().join(LISTING);
    if std::env::var_os("SKEP_WRITE_API").is_some() {
        let text: String = current.iter().flat_map(|line| [line, "\n"]).collect();
        fs::write(&path, text).expect(LISTING);
    }
    let text = fs::read_to_string(path).expect(LISTING);
    let listed: BTreeSet<String> = text.lines().map(str::to_owned).collect();
    let removed = listed.difference(&current).map(|line| format!("- {line}"));
    let added = current.difference(&listed).map(|line| format!("+ {line}"));
    let rule = format!(
        "the public items differ from {LISTING}: make a new item pub(crate) or #[doc(hidden)], or \
         release it by running this test with SKEP_WRITE_API=1"
    );
    report(&rule, &removed.chain(added).collect::<Vec<_>>());
}

fn lines(entries: &[entries::Entry]) -> BTreeSet<String> {
    let shown = entries.iter().filter(|entry| !entry.is_repeat);
    shown.map(ToString::to_string).collect()
}

#[test]
fn the_listing_changes_exactly_when_a_user_of_the_crate_could_tell() {
    let list = |text: &str| {
        let mut workspace = Workspace::default();
        for (name, text) in [("own", text), ("other", "pub fn far() {}")] {
            workspace.add_module(name, syn::parse_file(text).unwrap().items, "".as_ref());
        }
        workspace.resolve_imports();
        lines(&entries::list(&workspace, &["own"]))
    };
    // Each case has a crate, and what is inserted at its `@`.
    for (text, insertion, is_visible) in [
        ("@", "pub const A: u8 = 1;", true),
        ("@", "pub use other::far;", true),
        ("@", "pub use std::fs::File;", true),
        ("pub struct A { @ }", "pub b: u8", true),
        ("pub struct A { @ }", "b: u8", true),
        ("pub struct A { a: u8, @ }", "b: u8", false),
        ("@ pub struct A;", "#[derive(Clone)]", true),
        ("@ pub enum A {}", "#[non_exhaustive]", true),
        ("pub enum A { @ }", "B", true),
        ("pub enum A { B { @ } }", "c: u8", true),
        ("pub trait A { @ }", "fn b();", true),
        ("pub fn a(@) {}", "b: u8", true),
        ("pub fn a(b@: u8) {}", "c", false),
        (
            "pub struct A; mod b { use super::*; impl A { @ } }",
            "pub fn c() {}",
            true,
        ),
        ("pub struct A; impl A { @ }", "pub(crate) fn b() {}", false),
        ("pub struct A; @", "impl From<A> for u8 {}", true),
        ("pub struct A; trait B {} @", "impl B for A {}", false),
        ("mod a { @ } pub use a::*;", "pub fn b() {}", true),
        (
            "mod a { pub use other::*; } use other::*; @",
            "pub use a::far;",
            true,
        ),
        ("mod a { @ }", "pub fn b() {}", false),
        ("@", "#[doc(hidden)] pub fn a() {}", false),
        ("@", "#[cfg(test)] pub fn a() {}", false),
        (
            "mod a { @ } #[doc(hidden)] pub use a::*;",
            "#[deprecated] pub use other::far;",
            true,
        ),
    ] {
        let before = list(&text.replace('@', ""));
        let after = list(&text.replace('@', insertion));
        assert_eq!(
            before != after,
            is_visible,
            "{insertion} in {text}: {after:?}"
        );
    }
}
