//! Checks that the product still refers to every released label and option, and
//! that the released units remain.
//!
//! The behaviour of each label has its own tests, but those mostly use the
//! product's constant and would still pass after a rename.

use crate::source;

const PREFIXES: [&str; 3] = ["skep.", "x-skep-", "com.docker."];
/// Literals with such a prefix that are not released labels.
const OTHER: [&str; 7] = [
    "com.docker.",
    "com.docker.compose.",
    "com.docker.stack.",
    "skep.",
    "skep.next",
    "skep.sock",
    "skep.toml",
];

#[test]
fn released_labels_remain() {
    let mut labels = Vec::new();
    for file in source::rust_files(&["agent/", "control/", "images/"]) {
        if file.path.contains("/tests") {
            continue;
        }
        // Test modules come last in a file.
        let product = file.text.split("#[cfg(test)]\nmod ").next().unwrap();
        let code = product
            .lines()
            .filter(|line| !line.trim_start().starts_with("//"));
        let literals = code.flat_map(|line| line.split('"').skip(1).step_by(2));
        labels.extend(literals.filter(|text| is_label(text)).map(str::to_owned));
    }
    skep_compat::names("labels", labels);
}

/// Operators name the units in `systemctl` commands and drop-ins, and set their variables.
#[test]
fn released_units_remain() {
    let mut names = Vec::new();
    for file in source::files() {
        let is_unit = file.path.ends_with(".service") || file.path.ends_with(".rules");
        let Some(unit) = file.path.strip_prefix("cross/").filter(|_| is_unit) else {
            continue;
        };
        let settings = file.text.lines().filter(|it| it.starts_with("Environment"));
        names.extend(settings.map(|line| format!("{unit} {line}")));
        names.push(unit.to_owned());
    }
    skep_compat::names("units", names);
}

fn is_label(text: &str) -> bool {
    let is_name = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    let has_prefix = PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    has_prefix && text.chars().all(is_name) && !OTHER.contains(&text)
}
