//! The task listing of `service ps`, `stack ps` and `node ps`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use skep_types::task::Task;

use super::text::{age_seconds, capitalised};
use crate::args::flags::Flags;
use crate::opts::reference::without_digest;
use skep_client::{Client, RequestResult};
use skep_console::exit::CliResult;
use skep_console::format::{Listing, Row, ellipsis};
use skep_console::units;
use skep_templates::json::Value;

pub(crate) const FLAGS: &str = "\
f filter filter Filter the output (id=…, name=…, node=…, desired-state=…, label=…)
. format string Format output using a template, table TEMPLATE, or json
. no-resolve bool Do not map IDs to names
. no-trunc bool Do not truncate output
q quiet bool Only display IDs";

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

pub(crate) struct Options<'a> {
    format: &'a str,
    is_quiet: bool,
    resolves_names: bool,
    truncates: bool,
}

impl<'a> Options<'a> {
    pub(crate) fn from_flags(flags: &'a Flags) -> Self {
        Self {
            format: flags.str("format"),
            is_quiet: flags.bool("quiet"),
            resolves_names: !flags.bool("no-resolve"),
            truncates: !flags.bool("no-trunc"),
        }
    }
}

/// Resolves service and node IDs to names, with at most one request per ID.
pub(crate) struct NameResolver<'i> {
    client: &'i Client,
    resolve: bool,
    cache: BTreeMap<(&'static str, String), String>,
}

impl<'i> NameResolver<'i> {
    pub(crate) fn new(client: &'i Client, resolve: bool) -> Self {
        Self {
            client,
            resolve,
            cache: BTreeMap::new(),
        }
    }

    /// Returns a node's name, or its ID if it has no name or no longer exists.
    pub(crate) fn node(&mut self, id: &str) -> String {
        self.lookup("node", id, |client| {
            let node = client.inspect_node(id)?;
            Ok(if node.spec.name.is_empty() {
                node.description.hostname
            } else {
                node.spec.name
            })
        })
    }

    pub(crate) fn service(&mut self, id: &str) -> String {
        self.lookup("service", id, |client| {
            Ok(client.inspect_service(id)?.spec.name)
        })
    }

    fn lookup(
        &mut self,
        kind: &'static str,
        id: &str,
        fetch_name: impl FnOnce(&Client) -> RequestResult<String>,
    ) -> String {
        if !self.resolve || id.is_empty() {
            return id.to_owned();
        }
        if let Some(name) = self.cache.get(&(kind, id.to_owned())) {
            return name.clone();
        }
        let name = fetch_name(self.client)
            .ok()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| id.to_owned());
        self.cache.insert((kind, id.to_owned()), name.clone());
        name
    }
}

/// Prints tasks sorted by name, newest first. In a table, a slot's older tasks are indented.
pub(crate) fn print(client: &Client, tasks: Vec<Task>, options: &Options<'_>) -> CliResult {
    let mut names = NameResolver::new(client, options.resolves_names);
    let mut tasks: Vec<(String, Task)> = tasks
        .into_iter()
        .map(|task| {
            let service = names.service(&task.service_id);
            let name = match task.slot {
                0 => format!("{service}.{}", task.node_id),
                slot => format!("{service}.{slot}"),
            };
            (name, task)
        })
        .collect();
    tasks.sort_by_cached_key(|(name, task)| (units::natural_key(name), Reverse(task.created_at)));
    let format = LISTING.resolve_format(options.format, options.is_quiet);
    let indent = if format.starts_with("table") {
        " \\_ "
    } else {
        ""
    };
    // `--quiet` prints full IDs, because they are input for other commands.
    let truncate = options.truncates && !options.is_quiet;
    let mut previous = String::new();
    let mut rows = Vec::new();
    for (name, task) in &tasks {
        let display_name = if *name == previous {
            format!("{indent}{name}")
        } else {
            name.clone()
        };
        previous.clone_from(name);
        rows.push(row(task, display_name, names.node(&task.node_id), truncate));
    }
    LISTING.print(&format, &rows)
}

fn row(task: &Task, name: String, node: String, truncate: bool) -> Value {
    let image = &task.spec.container_spec.image;
    let since = age_seconds(task.status.timestamp);
    let mut error = task.status.err.clone();
    if truncate {
        error = ellipsis(&error, ERROR_WIDTH);
    }
    if !error.is_empty() {
        error = format!("\"{error}\"");
    }
    let ports = task.status.port_status.ports.iter();
    let ports: Vec<String> = ports
        .map(|p| format!("*:{}->{}/{}", p.published_port, p.target_port, p.protocol))
        .collect();
    Row::new()
        .id(&task.id, truncate)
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
        .with("DesiredState", capitalised(task.desired_state.as_str()))
        .with(
            "CurrentState",
            format!(
                "{} {} ago",
                capitalised(task.status.state.as_str()),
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
        let task = skep_client::decode(r#"{"ID":"abcdefghijklmnop","Spec":{"ContainerSpec":{"Image":"i:1@sha256:0"}},"DesiredState":"running","Status":{"State":"failed","Err":"task: non-zero exit (137): and more","PortStatus":{"Ports":[{"PublishedPort":1,"TargetPort":2,"Protocol":"tcp"}]}}}"#).unwrap();
        let row = row(&task, "s.1".into(), "n".into(), true);
        assert_eq!(row.text("ID"), "abcdefghijkl");
        assert_eq!(row.text("Image"), "i:1");
        assert_eq!(row.text("Error"), "\"task: non-zero exit (137): an…\"");
        assert_eq!(row.text("CurrentState"), "Failed less than a second ago");
        assert_eq!(row.text("Ports"), "*:1->2/tcp");
    }
}
