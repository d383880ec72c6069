//! The walker's orders, and trees that are deep or change.

use crate::*;
use std::fs::{self, File};
use std::path::Path;

/// Returns the paths below the top, and whether the walk was complete.
fn paths(root: &Path, order: Order, mut on_visit: impl FnMut(&Path)) -> (Vec<String>, bool) {
    let mut paths = Vec::new();
    let walked = walk(
        &File::open(root).unwrap(),
        Path::new("."),
        order,
        &mut |found| {
            assert_eq!(found.depth, found.path.components().count());
            assert_eq!(found.parent, found.depth.checked_sub(1));
            paths.push(found.path.display().to_string());
            on_visit(found.path);
            Ok(Some(found.depth))
        },
    );
    (paths.split_off(1), walked.unwrap())
}

#[test]
fn both_orders_visit_a_tree_of_any_depth() {
    let root = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    let mut after = Vec::new();
    for depth in 0..40 {
        let dir = "d/".repeat(depth);
        fs::create_dir(root.path().join(format!("{dir}d"))).unwrap();
        for name in ["a", "d.x"] {
            fs::write(root.path().join(format!("{dir}{name}")), "").unwrap();
        }
        expected.extend([format!("{dir}a"), format!("{dir}d")]);
        after.insert(0, format!("{dir}d.x"));
    }
    expected.extend(after);
    assert_eq!(
        paths(root.path(), Order::Sorted, |_| {}),
        (expected.clone(), true)
    );
    let (mut listed, is_complete) = paths(root.path(), Order::Listed, |_| {});
    listed.sort();
    expected.sort();
    assert_eq!((listed, is_complete), (expected, true));
}

#[test]
fn a_replaced_directory_is_entered_only_if_it_is_one() {
    for order in [Order::Listed, Order::Sorted] {
        for (replacement, expected) in [("link", &["dir"][..]), ("other", &["dir", "dir/new"])] {
            let base = tempfile::tempdir().unwrap();
            let base = base.path();
            fs::create_dir_all(base.join("root/dir")).unwrap();
            fs::create_dir_all(base.join("other/new")).unwrap();
            std::os::unix::fs::symlink(base.join("other"), base.join("link")).unwrap();
            let (seen, is_complete) = paths(&base.join("root"), order, |path| {
                if path == Path::new("dir") {
                    fs::remove_dir(base.join("root/dir")).unwrap();
                    fs::rename(base.join(replacement), base.join("root/dir")).unwrap();
                }
            });
            assert_eq!(seen, expected);
            assert!(!is_complete);
        }
    }
}
