//! Checks `skep.*` labels against one table, from which the client's help and the manual are
//! also made.
//!
//! Invariant: a `skep.*` label that would have no effect is refused or warned of, by name.

mod table;

use crate::{Labels, PUBLISH_LABEL, ServiceSpec, parse_bool};
pub use table::*;

const PREFIX: &str = "skep.";

/// What a label is set on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Service,
    /// A service's containers, or a standalone one. No `skep.*` label is read there.
    Container,
    /// A volume or a network. No `skep.*` label is read there either.
    Resource,
    /// A secret or a config.
    File,
    /// A node's spec: `node update --label-add`.
    Node,
    /// A node's description: `agent --label`.
    Engine,
    Swarm,
}

impl Scope {
    /// Returns the object, and how to set a label on it.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::Service => ("a service", "--label, or deploy.labels in a stack file"),
            Self::Container => ("a container", "--container-label"),
            Self::Resource => ("a volume or network", "--label"),
            Self::File => ("a secret or config", "--label"),
            Self::Node => ("a node", "node update --label-add"),
            Self::Engine => ("an agent", "agent --label"),
            Self::Swarm => ("the swarm", "swarm update"),
        }
    }
}

/// The values that a label takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    /// See [`parse_bool`].
    Boolean,
    /// One of these words, in any case.
    Word(&'static [&'static str]),
    /// `service:NAME`, or one of these modes, which the runtime reads as they are.
    Namespace(&'static [&'static str]),
    Count,
    Size,
    /// A duration above zero.
    Duration,
    /// Any text, or a syntax that the label's own parser checks.
    Text,
}

impl Value {
    /// Returns what to write instead of `text`, if that is not such a value.
    fn expected(self, text: &str) -> Option<String> {
        let unless = |is_valid: bool, expected: &str| (!is_valid).then(|| expected.to_owned());
        match self {
            Self::Boolean => unless(parse_bool(text).is_some(), "true or false"),
            Self::Word(words) => {
                let is_valid = words.iter().any(|word| word.eq_ignore_ascii_case(text));
                unless(is_valid, &format!("{}, or be left out", words.join(" or ")))
            }
            Self::Namespace(modes) => {
                let owner = text.strip_prefix(crate::OWNER_PREFIX);
                let expected = [modes, &["service:NAME", "or be left out"]]
                    .concat()
                    .join(", ");
                unless(
                    modes.contains(&text) || owner.is_some_and(|it| !it.is_empty()),
                    &expected,
                )
            }
            Self::Count => unless(text.parse::<usize>().is_ok(), "a whole number"),
            Self::Size => {
                let is_valid = skep_units::ram_in_bytes(text).is_ok_and(|bytes| bytes > 0);
                unless(is_valid, "a size, such as 4g")
            }
            Self::Duration => match skep_units::parse_duration(text) {
                Ok(nanos) => unless(nanos > 0, "more than 0s"),
                Err(_) => unless(false, "a duration, such as 90s"),
            },
            Self::Text => None,
        }
    }
}

/// One row of [`TABLE`].
#[derive(Clone, Copy, Debug)]
pub struct Label {
    pub scope: Scope,
    /// A name that ends with a dot stands for all names that begin with it.
    pub name: &'static str,
    /// The rest of an example, after the name: `=true`, or `8080=eth0` after a prefix.
    example: &'static str,
    value: Value,
    /// An invalid value is an error. Otherwise it is a warning, because a released version accepted
    /// it and programs may still send it.
    is_strict: bool,
    /// One line for the help. Empty for a label that only skep sets.
    pub help: &'static str,
    /// What the manual adds to `help`, in Markdown.
    pub details: &'static str,
}

impl Label {
    /// Returns the label as `NAME=VALUE`.
    pub fn example(&self) -> String {
        format!("{}{}", self.name, self.example)
    }

    fn matches(&self, name: &str) -> bool {
        if self.name.ends_with('.') {
            name.starts_with(self.name)
        } else {
            name == self.name
        }
    }
}

/// Returns the labels that a user may set in `scope`.
pub fn of(scope: Scope) -> impl Iterator<Item = &'static Label> {
    let labels = TABLE.iter();
    labels.filter(move |label| label.scope == scope && !label.help.is_empty())
}

fn find(scope: Scope, name: &str) -> Option<&'static Label> {
    let mut labels = TABLE.iter();
    labels.find(|label| label.scope == scope && label.matches(name))
}

/// Checks the values of the labels that refuse an invalid one.
///
/// # Errors
/// Names the label and the values that it takes.
pub fn check(scope: Scope, labels: &Labels) -> Result<(), String> {
    for (name, text) in labels {
        let label = find(scope, name).filter(|label| label.is_strict);
        if let Some(expected) = label.and_then(|label| label.value.expected(text)) {
            return Err(format!("label {name}: must be {expected}"));
        }
    }
    Ok(())
}

/// Returns a warning for each `skep.*` label that has no effect in `scope`.
pub fn warnings(scope: Scope, labels: &Labels) -> impl Iterator<Item = String> {
    let is_ours = |name: &str| {
        let start = name.trim_start().get(..PREFIX.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(PREFIX))
    };
    let ours = labels.iter().filter(move |(name, _)| is_ours(name));
    ours.filter_map(move |(name, text)| {
        let shown = name.escape_debug();
        if let Some(label) = find(scope, name) {
            let expected = label.value.expected(text)?;
            return Some(format!(
                "label {shown} has no effect with the value {text:?}: it must be {expected}"
            ));
        }
        Some(match TABLE.iter().find(|label| label.matches(name)) {
            Some(label) => {
                let (here, _) = scope.describe();
                let (there, how) = label.scope.describe();
                format!("label {shown} has no effect on {here}: set it on {there}, with {how}")
            }
            None => format!("label {shown} has no effect: {}", known_labels(scope)),
        })
    })
}

/// Returns the warnings for all labels in a service's spec.
pub fn service_warnings(spec: &ServiceSpec) -> Vec<String> {
    let container = &spec.task_template.container_spec;
    let mut all: Vec<String> = warnings(Scope::Service, &spec.labels).collect();
    all.extend(warnings(Scope::Container, &container.labels));
    for volume in container.mounts.iter().flat_map(|it| &it.volume_options) {
        all.extend(warnings(Scope::Resource, &volume.labels));
    }
    for (name, host) in &spec.labels {
        let Some(number) = name.strip_prefix(PUBLISH_LABEL) else {
            continue;
        };
        let mut ports = spec.endpoint_spec.iter().flat_map(|it| &it.ports);
        let port = ports.find(|port| port.published_port.to_string() == number);
        let problem = match port {
            None => "it must end with a port that the service publishes, not with its target",
            Some(_) if host.is_empty() => "it must name an interface or an address",
            Some(port) if !port.host_ip.is_empty() && port.host_ip != *host => {
                "the port has an address of its own"
            }
            Some(_) => continue,
        };
        all.push(format!(
            "label {} has no effect: {problem}",
            name.escape_debug()
        ));
    }
    all
}

/// Tells the user where to find the labels of `scope`.
fn known_labels(scope: Scope) -> String {
    match scope {
        Scope::Service | Scope::Container | Scope::Resource => {
            "`skep service create --help` lists the known labels".to_owned()
        }
        _ => {
            let examples: Vec<String> = of(scope).map(Label::example).collect();
            let (object, _) = scope.describe();
            format!("{object} takes labels such as {}", examples.join(", "))
        }
    }
}

#[cfg(test)]
mod tests;
