//! The table of each node's load, for `top` without arguments.

use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_console::format::{Listing, Row};
use skep_console::units::natural_key;
use skep_templates::json::Value;
use skep_types::node::GossipStatus;
use std::collections::BTreeMap;

const LISTING: Listing = Listing {
    row_type: "node.loadContext",
    columns: "{{.Hostname}}\\t{{.Status}}\\t{{.CPU}}\\t{{.Memory}}\\t{{.Tasks}}\\t{{.Images}}",
    quiet: "{{.Hostname}}",
    headers: &[
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        // A one-minute average. It exceeds 100 % when processes wait for a CPU.
        ("CPU", "LOAD"),
        ("Memory", "MEMORY"),
        ("Tasks", "TASKS"),
        ("Images", "IMAGES"),
    ],
};

/// Shows each node's last reported load. Works without a leader.
pub(crate) fn print(client: &Client) -> CliResult {
    let nodes = client.gossip_statuses()?;
    if nodes.is_empty() {
        return Err(Exit::failure(
            "this node is in no swarm: \"stats\" shows what its containers use",
        ));
    }
    LISTING.print(&LISTING.resolve_format("", false), &load_rows(&nodes))
}

/// Returns the load rows, sorted by name. Appends the node ID to duplicate hostnames, which are
/// common when nodes are installed from one disk image.
fn load_rows(nodes: &[GossipStatus]) -> Vec<Value> {
    let mut hostname_counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes {
        *hostname_counts.entry(&node.hostname).or_default() += 1;
    }
    let name = |node: &GossipStatus| match hostname_counts.get(node.hostname.as_str()) {
        Some(2..) => format!("{} ({})", node.hostname, node.id),
        _ => node.hostname.clone(),
    };
    let mut nodes: Vec<&GossipStatus> = nodes.iter().collect();
    nodes.sort_by_cached_key(|node| natural_key(&name(node)));
    nodes
        .iter()
        .map(|node| load_row(&name(node), node))
        .collect()
}

fn load_row(name: &str, node: &GossipStatus) -> Value {
    let percent = |sixteenths: u32| {
        if node.up {
            format!("{}%", u64::from(sixteenths) * 100 / 16)
        } else {
            "-".to_owned()
        }
    };
    Row::new()
        .with("Hostname", name)
        .with("Status", if node.up { "Up" } else { "Down" })
        .with("CPU", percent(node.load.cpu))
        .with("Memory", percent(node.load.memory))
        .with("Tasks", node.tasks.count.to_string())
        .with("Images", node.images.count.to_string())
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn decode(body: serde_json::Value) -> GossipStatus {
        skep_types::decode(body).unwrap()
    }

    #[test]
    fn duplicate_hostnames_get_the_node_id_appended() {
        let node = |id: &str, name: &str| decode(json!({"ID": id, "Hostname": name}));
        let rows = load_rows(&[node("n1", "pi"), node("n2", "pi"), node("n3", "shop3")]);
        let names: Vec<&str> = rows.iter().map(|row| row.text("Hostname")).collect();
        assert_eq!(names, ["pi (n1)", "pi (n2)", "shop3"]);
    }

    #[test]
    fn a_down_node_shows_no_load() {
        let mut node: GossipStatus = decode(json!({
            "Hostname": "pi", "Up": true, "Load": {"CPU": 4, "Memory": 9},
            "Tasks": {"Count": 3}, "Images": {"Count": 2},
        }));
        let row = load_row("pi", &node);
        assert_eq!((row.text("CPU"), row.text("Memory")), ("25%", "56%"));
        assert_eq!((row.text("Tasks"), row.text("Images")), ("3", "2"));
        node.up = false;
        let row = load_row("pi", &node);
        assert_eq!((row.text("CPU"), row.text("Status")), ("-", "Down"));
    }
}
