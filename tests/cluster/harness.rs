//! Checks that the test harness cleans up after itself.

use skep_tests::{Lan, until};
use std::path::Path;

#[test]
fn dropping_a_lan_removes_its_namespace() {
    let lan = Lan::new();
    let netns = lan.netns_path();
    assert!(netns.exists());
    let addresses = lan.run(&["ip", "-brief", "address", "show", "br0"]);
    assert!(addresses.ok().contains("10.77.0.1/24"), "{addresses}");
    drop(lan);
    until("the namespace is gone", || {
        (!Path::new(&netns).exists()).then_some(())
    });
}
