//! The task listing of `service ps` and `node ps`.

use std::collections::BTreeMap;

use crate::args::command::Invocation;
use crate::client::percent_encode;
use crate::json::Value;
use crate::opts::reference::without_digest;
use crate::output::exit::CliResult;
use crate::output::format::{Listing, Row, ellipsis};
use crate::output::time::Timestamp;
use crate::output::units;

pub(super) const FLAGS: &str = "\
f filter filter Show only these (id=…, name=…, node=…, desired-state=…, label=…)
. format string Print by a template, table TEMPLATE, or json
. no-resolve bool Show ids, not names
. no-trunc bool Do not shorten
q quiet bool Only ids";

const LISTING: Listing = Listing {
    row_type: "task.taskContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.Image}}\\t{{.Node}}\\t{{.DesiredState}}\\t{{.CurrentState}}\\t{{.Error}}\\t{{.Ports}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Image", "IMAGE"),
        ("Node", "NODE"),
        ("DesiredState", "DESIRED STATE"),
        ("CurrentState", "CURRENT STATE"),
        ("Error", "ERROR"),
        ("Ports", "PORTS"),
    ],
};

/// Maximum width of the error column, in characters.
const ERROR_WIDTH: usize = 30;

/// Resolves service and node IDs to names, with at most one request per ID.
pub(super) struct NameResolver<'i> {
    inv: &'i Invocation,
    resolve: bool,
    cache: BTreeMap<(&'static str, String), String>,
}

impl<'i> NameResolver<'i> {
    pub(super) fn new(inv: &'i Invocation, resolve: bool) -> Self {
        Self {
            inv,
            resolve,
            cache: BTreeMap::new(),
        }
    }

    /// Returns a node's name, or its ID if it has no name or no longer exists.
    pub(super) fn node(&mut self, id: &str) -> String {
        self.lookup("nodes", id, |node| match node.text("Spec.Name") {
            "" => node.text("Description.Hostname").to_owned(),
            name => name.to_owned(),
        })
    }

    pub(super) fn service(&mut self, id: &str) -> String {
        self.lookup("services", id, |service| {
            service.text("Spec.Name").to_owned()
        })
    }

    fn lookup(&mut self, kind: &'static str, id: &str, name: impl Fn(&Value) -> String) -> String {
        if !self.resolve || id.is_empty() {
            return id.to_owned();
        }
        if let Some(name) = self.cache.get(&(kind, id.to_owned())) {
            return name.clone();
        }
        let found = self
            .inv
            .client
            .get(&format!("/{kind}/{}", percent_encode(id)))
            .map(|object| name(&object));
        let name = found
            .ok()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| id.to_owned());
        self.cache.insert((kind, id.to_owned()), name.clone());
        name
    }
}

/// Converts the first letter to upper case and the rest to lower case, for displaying states.
pub(super) fn capitalised(text: &str) -> String {
    let lower = text.to_lowercase();
    let mut chars = lower.chars();
    chars
        .next()
        .map(|first| first.to_uppercase().chain(chars).collect())
        .unwrap_or_default()
}

/// Prints tasks sorted by name, newest first. In a table, a slot's older tasks are indented.
pub(super) fn print(inv: &Invocation, tasks: Vec<Value>) -> CliResult {
    let flags = &inv.flags;
    let mut names = NameResolver::new(inv, !flags.bool("no-resolve"));
    let mut tasks: Vec<(String, Value)> = tasks
        .into_iter()
        .map(|task| {
            let service = names.service(task.text("ServiceID"));
            let name = match task.int("Slot") {
                0 => format!("{service}.{}", task.text("NodeID")),
                slot => format!("{service}.{slot}"),
            };
            (name, task)
        })
        .collect();
    tasks.sort_by(|(a_name, a), (b_name, b)| {
        let created = |task: &Value| Timestamp::parse(task.text("CreatedAt"));
        crate::output::units::natural_key(a_name)
            .cmp(&crate::output::units::natural_key(b_name))
            .then_with(|| created(b).cmp(&created(a)))
    });
    let format = LISTING.resolve_format(flags.str("format"), flags.bool("quiet"));
    let indent = if format.starts_with("table") {
        " \\_ "
    } else {
        ""
    };
    // `--quiet` prints full IDs, because they are input for other commands.
    let truncate = !flags.bool("no-trunc") && !flags.bool("quiet");
    let mut previous = String::new();
    let mut rows = Vec::new();
    for (name, task) in &tasks {
        let display_name = if *name == previous {
            format!("{indent}{name}")
        } else {
            name.clone()
        };
        previous.clone_from(name);
        rows.push(row(
            task,
            display_name,
            names.node(task.text("NodeID")),
            truncate,
        ));
    }
    LISTING.print(&format, &rows)
}

fn row(task: &Value, name: String, node: String, truncate: bool) -> Value {
    let id = task.text("ID");
    let image = task.text("Spec.ContainerSpec.Image");
    let since = Timestamp::parse(task.text("Status.Timestamp")).map_or(0, Timestamp::age_seconds);
    let mut error = task.text("Status.Err").to_owned();
    if truncate {
        error = ellipsis(&error, ERROR_WIDTH);
    }
    if !error.is_empty() {
        error = format!("\"{error}\"");
    }
    let ports: Vec<String> = task
        .list("Status.PortStatus.Ports")
        .iter()
        .map(|p| {
            format!(
                "*:{}->{}/{}",
                p.int("PublishedPort"),
                p.int("TargetPort"),
                p.text("Protocol")
            )
        })
        .collect();
    Row::new()
        .id(id, truncate)
        .with("Name", name)
        .with(
            "Image",
            if truncate {
                without_digest(image)
            } else {
                image.to_owned()
            },
        )
        .with("Node", node)
        .with("DesiredState", capitalised(task.text("DesiredState")))
        .with(
            "CurrentState",
            format!(
                "{} {} ago",
                capitalised(task.text("Status.State")),
                units::human_duration(since).to_lowercase()
            ),
        )
        .with("Error", error)
        .with("Ports", ports.join(","))
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn task_row_is_truncated_and_formatted() {
        let task = Value::parse(br#"{"ID":"abcdefghijklmnop","Spec":{"ContainerSpec":{"Image":"i:1@sha256:0"}},"DesiredState":"running","Status":{"State":"failed","Err":"task: non-zero exit (137): and more","PortStatus":{"Ports":[{"PublishedPort":1,"TargetPort":2,"Protocol":"tcp"}]}}}"#).unwrap();
        let row = row(&task, "s.1".into(), "n".into(), true);
        assert_eq!(row.text("ID"), "abcdefghijkl");
        assert_eq!(row.text("Image"), "i:1");
        assert_eq!(row.text("Error"), "\"task: non-zero exit (137): an…\"");
        assert_eq!(row.text("CurrentState"), "Failed less than a second ago");
        assert_eq!(row.text("Ports"), "*:1->2/tcp");
    }
}
