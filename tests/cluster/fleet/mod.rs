//! Tests of fleets that form from the directories of `skep fleet init`, with no command typed.

pub(crate) mod checks;
mod discovery;
mod first_boot;
mod losses;
mod releases;
mod replacement;
mod settings;
pub(crate) mod tutorial;

use skep_tests::{Node, within};
use std::fs;
use std::time::Duration;

/// Timeout for one step of a fleet's formation, on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);

fn wait(what: &str, mut is_so: impl FnMut() -> bool) {
    within(TIMEOUT, what, || is_so().then_some(()));
}

/// Waits until the manager lists exactly `count` nodes, all ready. Returns their sorted names.
pub(crate) fn wait_for_nodes(manager: &Node, count: usize) -> Vec<String> {
    within(TIMEOUT, &format!("{count} nodes are ready"), || {
        let listed = manager.skep(&["node", "ls", "--format", "{{.Hostname}} {{.Status}}"]);
        let names = listed.out.lines().map(|line| line.strip_suffix(" Ready"));
        let mut names: Vec<String> = names
            .map(|it| it.map(str::to_owned))
            .collect::<Option<_>>()?;
        names.sort();
        (names.len() == count).then_some(names)
    })
}

fn wait_for_page(node: &Node) {
    wait("the page is served", || {
        node.http_get(8000).out.contains("web 1")
    });
}

fn info(node: &Node, format: &str) -> String {
    node.skep(&["info", "--format", format]).ok().to_owned()
}

fn swarm_state(node: &Node) -> String {
    info(node, "{{.Swarm.LocalNodeState}}")
}

/// Returns the sorted names of the files on the node's card.
fn card_files(node: &Node) -> Vec<String> {
    let entries = fs::read_dir(node.card())
        .expect("the card exists")
        .flatten();
    let mut names: Vec<String> = entries
        .map(|it| it.file_name().display().to_string())
        .collect();
    // A manager writes it at some moment after it has joined.
    names.retain(|name| name != "swarm-ca.crt");
    names.sort();
    names
}

/// Waits until a problem is in the file on the card, and checks that the log and `info` have it.
#[track_caller]
fn wait_for_report(node: &Node, text: &str) {
    wait(&format!("the card says {text:?}"), || {
        fs::read_to_string(node.card().join("skep-errors.txt")).is_ok_and(|it| it.contains(text))
    });
    assert!(node.log().contains(text));
    assert!(info(node, "{{range .Warnings}}{{.}}{{end}}").contains(text));
}

/// Edits the `skep.toml` on the node's card.
fn edit_settings(node: &Node, change: impl FnOnce(String) -> String) {
    let path = node.card().join("skep.toml");
    let text = fs::read_to_string(&path).expect("read skep.toml");
    fs::write(path, change(text)).expect("write skep.toml");
}
