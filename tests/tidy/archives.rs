//! Keeps one implementation of tar archives, in `skep-tree`.

use crate::layering::report;
use crate::source;

/// The tar crate's reader mangles sparse files and refuses binary attributes, and its builder marks
/// an archive as complete when it is dropped after an error. Tests may use both, as a second opinion.
#[test]
fn only_the_tree_crate_depends_on_the_tar_crate() {
    let mut users = Vec::new();
    for file in source::files() {
        let is_product = ["agent/", "control/", "images/"]
            .iter()
            .any(|dir| file.path.starts_with(dir));
        if !is_product || !file.path.ends_with("/Cargo.toml") {
            continue;
        }
        let mut section = "";
        for line in file.text.lines() {
            if line.starts_with('[') {
                section = line;
            }
            let names_tar = line.split(['.', ' ', '=']).next() == Some("tar")
                || line.ends_with(".tar]")
                || line.contains("package = \"tar\"");
            // Only tests enable the feature `testing`, which alone needs the optional dependency.
            let is_for_tests = section.contains("dev-dependencies")
                || line.contains("optional = true")
                    && file.text.contains("testing = [\"dep:tar\"]");
            if names_tar && !is_for_tests {
                users.push(file.path.clone());
            }
        }
    }
    let own = users
        .iter()
        .position(|path| path == "images/tree/Cargo.toml");
    users.remove(own.expect("the rule finds the dependency of skep-tree"));
    report(
        "use skep_tree::TarReader and TarWriter, not the tar crate",
        &users,
    );
}

#[test]
fn the_tree_crate_does_not_use_the_tar_crates_reader() {
    let mut violations = Vec::new();
    for file in source::rust_files(&["images/tree/src/"]) {
        if !file.path.contains("/tests/") {
            let code = file.product_code();
            let lines = source::word_offsets(&code, "Archive").map(|at| source::line_of(&code, at));
            violations.extend(lines.map(|line| format!("{}:{line}", file.path)));
        }
    }
    report("use TarReader, not tar::Archive", &violations);
}
