//! The `node` commands, and `top` without arguments, which shows each node's load.

use super::inspect;
use super::task::{self, capitalised};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, RequestError, RequestResult, percent_encode};
use crate::json::Value;
use crate::opts::pairs;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::format::{Listing, Row};
use crate::output::time::Timestamp;
use crate::output::units::{self, natural_key};
use crate::term::prompt;

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["node ls", "node list"],
        "[OPTIONS]",
        "List the swarm's nodes",
        Arity::Exactly(0),
        &["\
f filter filter Show only these (id=…, name=…, role=…, membership=…, label=…, node.label=…)
. format string Format output using a template, table TEMPLATE, or json
q quiet bool Only display IDs"],
        list,
    ),
    Command::new(
        &["node inspect"],
        "[OPTIONS] self|NODE [NODE...]",
        "Display detailed information on nodes",
        Arity::AtLeast(1),
        &[
            inspect::FLAGS,
            ". pretty bool Print in a human-readable format",
        ],
        inspect_nodes,
    ),
    Command::new(
        &["node ps"],
        "[OPTIONS] [NODE...]",
        "List the tasks of nodes (default: the current node)",
        Arity::Any,
        &[task::FLAGS],
        ps,
    ),
    Command::new(
        &["node update"],
        "[OPTIONS] NODE",
        "Update a node",
        Arity::Exactly(1),
        &["\
. availability string active, pause or drain
. label-add list Add or change a label (key=value)
. label-rm list Remove a label
. role string worker or manager"],
        update,
    ),
    Command::new(
        &["node promote"],
        "NODE [NODE...]",
        "Promote nodes to managers",
        Arity::AtLeast(1),
        &[],
        |inv| {
            change_role(
                inv,
                "manager",
                "Node {} promoted to a manager in the swarm.",
            )
        },
    ),
    Command::new(
        &["node demote"],
        "NODE [NODE...]",
        "Demote managers to workers",
        Arity::AtLeast(1),
        &[],
        |inv| change_role(inv, "worker", "Manager {} demoted in the swarm."),
    ),
    Command::new(
        &["node rm", "node remove"],
        "[OPTIONS] NODE [NODE...]",
        "Remove nodes from the swarm",
        Arity::AtLeast(1),
        &["f force bool Remove the node even if it is not down"],
        remove,
    ),
    Command::new(
        &["node prune"],
        "[OPTIONS]",
        "Remove all workers that are down",
        Arity::Exactly(0),
        &["f force bool Do not prompt for confirmation"],
        prune,
    ),
];

const LISTING: Listing = Listing {
    row_type: "node.nodeContext",
    columns: "{{.ID}} {{if .Self}}*{{else}} {{ end }}\\t{{.Hostname}}\\t{{.Status}}\\t{{.Availability}}\\t{{.ManagerStatus}}\\t{{.EngineVersion}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "ID"),
        ("Self", ""),
        ("Hostname", "HOSTNAME"),
        ("Status", "STATUS"),
        ("Availability", "AVAILABILITY"),
        ("ManagerStatus", "MANAGER STATUS"),
        ("EngineVersion", "ENGINE VERSION"),
        ("TLSStatus", "TLS STATUS"),
    ],
};

const LOAD_LISTING: Listing = Listing {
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

/// `top`: shows each node's last reported load. Works without a leader.
pub(super) fn print_loads(inv: &Invocation) -> CliResult {
    let nodes = inv.client.get("/skep/v1/nodes")?;
    if nodes.elements().is_empty() {
        return Err(Exit::failure(
            "this node is in no swarm: \"stats\" shows what its containers use",
        ));
    }
    let mut rows = load_rows(nodes.elements());
    rows.sort_by_cached_key(|row| natural_key(row.text("Hostname")));
    LOAD_LISTING.print(&LOAD_LISTING.resolve_format("", false), &rows)
}

/// Returns the load rows. Appends the node ID to duplicate hostnames, which are common when nodes
/// are installed from one disk image.
fn load_rows(nodes: &[Value]) -> Vec<Value> {
    let mut hostname_counts: std::collections::BTreeMap<&str, usize> =
        std::collections::BTreeMap::new();
    for node in nodes {
        *hostname_counts.entry(node.text("Hostname")).or_default() += 1;
    }
    let row = |node: &Value| {
        let mut row = load_row(node);
        let name = node.text("Hostname");
        if hostname_counts.get(name).is_some_and(|count| *count > 1) {
            row.set("Hostname", format!("{name} ({})", node.text("ID")));
        }
        row
    };
    nodes.iter().map(row).collect()
}

fn load_row(node: &Value) -> Value {
    let is_up = node.bool("Up");
    // Load is reported in sixteenths.
    let percent = |path: &str| match is_up {
        true => format!("{}%", node.int(path) * 100 / 16),
        false => "-".to_owned(),
    };
    Row::new()
        .with("Hostname", node.text("Hostname"))
        .with("Status", if is_up { "Up" } else { "Down" })
        .with("CPU", percent("Load.CPU"))
        .with("Memory", percent("Load.Memory"))
        .with("Tasks", node.int("Tasks.Count").to_string())
        .with("Images", node.int("Images.Count").to_string())
        .build()
}

fn list(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let query = Query::new().filters(&Filters::parse(flags.list("filter"))?);
    let nodes = inv.client.get(&query.append_to("/nodes"))?;
    let info = if nodes.elements().is_empty() || flags.bool("quiet") {
        Value::Null
    } else {
        inv.client.get("/info")?
    };
    let mut nodes: Vec<&Value> = nodes.elements().iter().collect();
    nodes.sort_by_cached_key(|n| natural_key(n.text("Description.Hostname")));
    let rows: Vec<Value> = nodes.iter().map(|node| row(node, &info)).collect();
    LISTING.print(
        &LISTING.resolve_format(flags.str("format"), flags.bool("quiet")),
        &rows,
    )?;
    // No column shows the problems of a ready node, such as a cloned disk, so warn about them.
    for node in nodes {
        let message = node.text("Status.Message");
        if node.text("Status.State") == "ready" && !message.is_empty() && !flags.bool("quiet") {
            let name = node.text("Description.Hostname");
            exit::warn(&format!("WARNING: node {name}: {message}"));
        }
    }
    Ok(())
}

fn row(node: &Value, info: &Value) -> Value {
    let manager = match node.bool("ManagerStatus.Leader") {
        true => "Leader".to_owned(),
        false => capitalised(node.text("ManagerStatus.Reachability")),
    };
    let (node_tls, cluster) = (
        node.at("Description.TLSInfo"),
        info.at("Swarm.Cluster.TLSInfo"),
    );
    let tls = match () {
        () if node_tls.text("TrustRoot").is_empty() || cluster.text("TrustRoot").is_empty() => {
            "Unknown"
        }
        () if node_tls == cluster => "Ready",
        () => "Needs Rotation",
    };
    Row::new()
        .with("ID", node.text("ID"))
        .with("Self", node.text("ID") == info.text("Swarm.NodeID"))
        .with("Hostname", node.text("Description.Hostname"))
        .with("Status", capitalised(node.text("Status.State")))
        .with("Availability", capitalised(node.text("Spec.Availability")))
        .with("ManagerStatus", manager)
        .with(
            "EngineVersion",
            node.text("Description.Engine.EngineVersion"),
        )
        .with("TLSStatus", tls)
        .build()
}

/// Resolves `self` to this node's ID. Other names are returned unchanged.
fn resolve_self(inv: &Invocation, name: &str) -> RequestResult<String> {
    if name != "self" {
        return Ok(name.to_owned());
    }
    let info = inv.client.get("/info")?;
    match info.text("Swarm.NodeID") {
        // Request `/nodes` to get the daemon's own error message.
        "" => {
            inv.client.get("/nodes")?;
            Err(RequestError::local("node ID not found in /info"))
        }
        id => Ok(id.to_owned()),
    }
}

fn path(id: &str) -> String {
    format!("/nodes/{}", percent_encode(id))
}

fn inspect_nodes(inv: &Invocation) -> CliResult {
    let pretty = inv.flags.bool("pretty");
    if !pretty {
        return inspect::print_each(inv, &inv.operands, |name| {
            let id = resolve_self(inv, name)?;
            let text = inv.client.get_text(&path(&id))?;
            Ok((text, crate::output::template::Scope::typed_document()))
        });
    }
    if inv.flags.changed("format") {
        return Err(Exit::failure(
            "--format is incompatible with human friendly format",
        ));
    }
    let mut page = String::new();
    for name in &inv.operands {
        let id = resolve_self(inv, name)?;
        let node = inv.client.get(&path(&id))?;
        page += &pretty_text(&node);
    }
    exit::print(&page)
}

/// Formats labels for `--pretty`, one per line. Returns an empty string if there are none.
pub(super) fn labels_text(title: &str, labels: &Value) -> String {
    let mut text = String::new();
    for (key, value) in labels.sorted_root() {
        let value = value.str();
        text += &if value.is_empty() {
            format!(" - {key}\n")
        } else {
            format!(" - {key}={value}\n")
        };
    }
    if text.is_empty() {
        text
    } else {
        format!("{title}\n{text}")
    }
}

fn pretty_text(node: &Value) -> String {
    let mut text = format!("ID:\t\t\t{}\n", node.text("ID"));
    let mut line = |label: &str, value: &str| text += &format!("{label}{value}\n");
    if !node.text("Spec.Name").is_empty() {
        line("Name:\t\t\t", node.text("Spec.Name"));
    }
    text += &labels_text("Labels:", node.at("Spec.Labels"));
    // Docker's pretty printer lowercases the time zone name.
    let joined = Timestamp::parse(node.text("CreatedAt"))
        .map(|at| at.format_go_utc().to_lowercase())
        .unwrap_or_default();
    text += &format!(
        "Hostname:              \t{}\n",
        node.text("Description.Hostname")
    );
    text += &format!("Joined at:             \t{joined}\n");
    text += &format!(
        "Status:\n State:\t\t\t{}\n",
        capitalised(node.text("Status.State"))
    );
    if !node.text("Status.Message").is_empty() {
        text += &format!(
            " Message:              \t{}\n",
            capitalised(node.text("Status.Message"))
        );
    }
    text += &format!(
        " Availability:         \t{}\n",
        capitalised(node.text("Spec.Availability"))
    );
    if !node.text("Status.Addr").is_empty() {
        text += &format!(" Address:\t\t{}\n", node.text("Status.Addr"));
    }
    if !node.at("ManagerStatus").is_null() {
        text += &format!(
            "Manager Status:\n Address:\t\t{}\n Raft Status:\t\t{}\n Leader:\t\t{}\n",
            node.text("ManagerStatus.Addr"),
            capitalised(node.text("ManagerStatus.Reachability")),
            if node.bool("ManagerStatus.Leader") {
                "Yes"
            } else {
                "No"
            }
        );
    }
    text += &format!(
        "Platform:\n Operating System:\t{}\n Architecture:\t\t{}\nResources:\n CPUs:\t\t\t{}\n Memory:\t\t{}\n",
        node.text("Description.Platform.OS"),
        node.text("Description.Platform.Architecture"),
        node.int("Description.Resources.NanoCPUs") / units::SECOND,
        units::binary_size(node.float("Description.Resources.MemoryBytes"))
    );
    text += &plugins_text(node.list("Description.Engine.Plugins"));
    text += &format!(
        "Engine Version:\t\t{}\n",
        node.text("Description.Engine.EngineVersion")
    );
    text += &labels_text("Engine Labels:", node.at("Description.Engine.Labels"));
    let tls = node.at("Description.TLSInfo");
    if !tls.at("CertIssuerSubject").is_null() || !tls.text("TrustRoot").is_empty() {
        text += &format!(
            "TLS Info:\n TrustRoot:\n{}\n Issuer Subject:\t{}\n Issuer Public Key:\t{}\n",
            tls.text("TrustRoot"),
            tls.text("CertIssuerSubject"),
            tls.text("CertIssuerPublicKey")
        );
    }
    text
}

fn plugins_text(plugins: &[Value]) -> String {
    let mut kinds: std::collections::BTreeMap<&str, Vec<&str>> = std::collections::BTreeMap::new();
    for plugin in plugins {
        kinds
            .entry(plugin.text("Type"))
            .or_default()
            .push(plugin.text("Name"));
    }
    let mut text = String::new();
    for (kind, names) in kinds {
        text += &format!(" {kind}:\t\t{}\n", names.join(", "));
    }
    if text.is_empty() {
        text
    } else {
        format!("Plugins:\n{text}")
    }
}

fn ps(inv: &Invocation) -> CliResult {
    let local = ["self".to_owned()];
    let nodes: &[String] = if inv.operands.is_empty() {
        &local
    } else {
        &inv.operands
    };
    let (mut tasks, mut failures) = (Vec::new(), Vec::new());
    for name in nodes {
        let found = resolve_self(inv, name)
            .and_then(|id| inv.client.get(&path(&id)))
            .map_err(Exit::from);
        let listed = found.and_then(|node| {
            let mut filters = Filters::parse(inv.flags.list("filter"))?;
            filters.add("node", node.text("ID"));
            Ok(inv
                .client
                .get(&Query::new().filters(&filters).append_to("/tasks"))?)
        });
        match listed {
            Ok(listed) => tasks.extend(listed.elements().iter().cloned()),
            Err(exit) => failures.push(exit.message),
        }
    }
    if failures.is_empty() || !tasks.is_empty() {
        task::print(inv, tasks)?;
    }
    Exit::from_failures(failures)
}

/// Reads a node, changes its spec and writes it back.
fn edit_spec(
    inv: &Invocation,
    name: &str,
    mut edit: impl FnMut(&Value, &mut Value) -> CliResult<bool>,
) -> CliResult<bool> {
    let node = inv.client.get(&path(name))?;
    let mut spec = node.at("Spec").clone();
    if !edit(&node, &mut spec)? {
        return Ok(false);
    }
    let url = Query::new().with("version", node.int("Version.Index").to_string());
    inv.client.post_document(
        &url.append_to(&format!("{}/update", path(node.text("ID")))),
        &spec,
    )?;
    Ok(true)
}

fn update(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let name = &inv.operands[0];
    edit_spec(inv, name, |_, spec| {
        if let Some(role) = flags.get("role") {
            spec.set("Role", role);
        }
        if let Some(availability) = flags.get("availability") {
            spec.set("Availability", availability);
        }
        for (key, value) in pairs::to_map(flags.list("label-add")) {
            spec.at_mut("Labels").set(&key, value);
        }
        for key in flags.list("label-rm") {
            if spec.at("Labels").get(key).is_none() {
                return Err(Exit::failure(format!(
                    "key {key} doesn't exist in node's labels"
                )));
            }
            spec.at_mut("Labels").remove(key);
        }
        Ok(true)
    })?;
    exit::print_line(name)
}

fn change_role(inv: &Invocation, role: &str, message: &str) -> CliResult {
    for name in &inv.operands {
        let mut already = String::new();
        let changed = edit_spec(inv, name, |node, spec| {
            if spec.text("Role") == role {
                already = format!("Node {} is already a {role}.", node.text("ID"));
                return Ok(false);
            }
            spec.set("Role", role);
            Ok(true)
        })?;
        exit::print_line(&if changed {
            message.replace("{}", name)
        } else {
            already
        })?;
    }
    Ok(())
}

fn remove(inv: &Invocation) -> CliResult {
    let query = Query::new()
        .flag("force", inv.flags.bool("force"))
        .append_to("");
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv.client.delete(&format!("{}{query}", path(name))) {
            Ok(_) => exit::print_line(name)?,
            Err(error) => failures.push(error.to_string()),
        }
    }
    Exit::from_failures(failures)
}

fn prune(inv: &Invocation) -> CliResult {
    if !inv.flags.bool("force") {
        let nodes = inv.client.get("/nodes")?;
        let Some(warning) = prune_warning(nodes.elements()) else {
            return exit::print_line("No worker is down.");
        };
        prompt::confirm(false, &warning)?;
    }
    let pruned = inv.client.post("/skep/v1/nodes/prune", None)?;
    match pruned.strings("NodesDeleted") {
        nodes if nodes.is_empty() => Ok(()),
        nodes => exit::print_line(&format!("Deleted Nodes:\n{}\n", nodes.join("\n"))),
    }
}

/// Returns a warning that lists the workers to be removed. A node that only lost its link is
/// reported as down but may still be running.
fn prune_warning(nodes: &[Value]) -> Option<String> {
    let is_down =
        |node: &&Value| node.text("Status.State") == "down" && node.text("Spec.Role") == "worker";
    let mut listing = String::new();
    for node in nodes.iter().filter(is_down) {
        let [id, name, addr] =
            ["ID", "Description.Hostname", "Status.Addr"].map(|field| node.text(field));
        listing += &format!("  {id} {name} at {addr}\n");
    }
    (!listing.is_empty()).then(|| {
        format!(
            "WARNING! This will remove all workers that are down:\n{listing}A removed \
             worker that reconnects stops its containers and must join again.\nAre you \
             sure you want to continue?"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn the_prune_warning_lists_only_down_workers() {
        let node = |id: &str, role: &str, state: &str| {
            Value::from(json!({
                "ID": id, "Description": {"Hostname": "pi"}, "Spec": {"Role": role},
                "Status": {"State": state, "Addr": "10.0.0.1"},
            }))
        };
        let [up, down] = ["ready", "down"].map(|state| node("n1", "worker", state));
        let manager = node("n2", "manager", "down");
        assert_eq!(prune_warning(&[up, manager.clone()]), None);
        let warning = prune_warning(&[down, manager]).unwrap_or_default();
        assert!(
            warning.contains(" down:\n  n1 pi at 10.0.0.1\nA "),
            "{warning}"
        );
    }

    #[test]
    fn duplicate_hostnames_get_the_node_id_appended() {
        let node = |id: &str, name: &str| Value::from(json!({"ID": id, "Hostname": name}));
        let rows = load_rows(&[node("n1", "pi"), node("n2", "pi"), node("n3", "shop3")]);
        let names: Vec<&str> = rows.iter().map(|row| row.text("Hostname")).collect();
        assert_eq!(names, ["pi (n1)", "pi (n2)", "shop3"]);
    }

    #[test]
    fn a_down_node_shows_no_load() {
        let mut node = Value::from(json!({
            "Hostname": "pi", "Up": true, "Load": {"CPU": 4, "Memory": 9},
            "Tasks": {"Count": 3}, "Images": {"Count": 2},
        }));
        let row = load_row(&node);
        assert_eq!((row.text("CPU"), row.text("Memory")), ("25%", "56%"));
        assert_eq!((row.text("Tasks"), row.text("Images")), ("3", "2"));
        node.set("Up", false);
        let row = load_row(&node);
        assert_eq!((row.text("CPU"), row.text("Status")), ("-", "Down"));
    }
}
