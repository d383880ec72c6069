//! Finds the `skep.*` labels and `x-skep-*` keys of a text, and knows which of them exist.
//!
//! A name exists if `docs/reference/labels.md` lists it, which a unit test compares with the code,
//! or if it is the value of one of the product's constants.

use crate::source::Source;
use std::collections::BTreeSet;

/// The user chooses the rest of a name that begins like this.
const OPEN_PREFIXES: &[&str] = &["skep.meta.", "skep.publish."];
/// Names that the product puts together from a prefix and a suffix.
const COMPOSED: &[&str] = &[
    "skep.autoscale.cpu",
    "skep.autoscale.min",
    "skep.autoscale.rps",
    "skep.bundle.HEX",
    "skep.join.manager.expires-after",
    "skep.join.manager.uses",
    "skep.join.worker.expires-after",
];
/// Files whose names look like labels.
const FILES: &[&str] = &["skep.exe", "skep.service", "skep.sock", "skep.toml"];

pub(super) struct Labels {
    known: BTreeSet<String>,
}

impl Labels {
    pub(super) fn read(files: &[Source]) -> Self {
        // The reference's prose names labels too, and must not vouch for itself.
        let rows = super::text_of(files, "docs/reference/labels.md").lines();
        let mut definitions: Vec<_> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        for file in files.iter().filter(|file| is_product(&file.path)) {
            // Test modules come last in a file.
            let product = file.text.split("#[cfg(test)]\nmod ").next();
            let lines = product.unwrap_or_default().lines();
            let constants = lines.filter(|line| line.contains("const "));
            let values = constants.filter_map(|line| line.split_once(": &str = \""));
            let values = values.filter_map(|(_, value)| value.strip_suffix("\";"));
            definitions.extend(values.filter(|value| !value.contains(' ')));
        }
        let known = definitions.into_iter().flat_map(names);
        let known = known.chain(COMPOSED.iter().copied()).map(str::to_owned);
        Self {
            known: known.collect(),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.known.contains(name) || OPEN_PREFIXES.iter().any(|open| name.starts_with(open))
    }
}

/// Returns the labels and keys in `text`. For a family, such as `skep.meta.*`, it returns the prefix
/// without its dot.
pub(super) fn names(text: &str) -> impl Iterator<Item = &str> {
    // A slash belongs to the word, so that a path does not begin like a label.
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"._-/".contains(c));
    // A constraint names a label as `engine.labels.NAME`.
    let words = words.filter_map(|word| word.rsplit(".labels.").next());
    let names = words.map(|word| word.trim_end_matches(['.', '-']));
    names
        .filter(|name| name.starts_with("skep.") || name.starts_with("x-skep-"))
        .filter(|name| !FILES.contains(name))
}

fn is_product(path: &str) -> bool {
    let is_crate = path.starts_with("agent/") || path.starts_with("control/");
    is_crate && path.ends_with(".rs") && !path.contains("tests")
}
