//! Stack file values that have several notations: sizes, durations, lists that may be a single
//! string, and mappings that may be lists.

use super::error::{ComposeError, Position};
use super::model::Attachment;
use super::section::{DroppedKeys, Section, merge_values, sorted};
use super::shell;
use super::yaml::node::{Entry, Node, Value};
use std::collections::BTreeMap;

/// A string that may be written as a number: `cpus: 0.5`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scalar(pub String);

impl Section for Scalar {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match node.value {
            Value::Null => Ok(Self::default()),
            _ => node.scalar().map(Self),
        }
    }
    fn merge_from(&mut self, over: Self) {
        self.0.merge_from(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        Value::text(&self.0)
    }
}

/// The value of a key that no node can apply. It is merged and printed, and a deploy refuses it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Opaque {
    value: Value,
}

impl Section for Opaque {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let value = node.value.clone();
        Ok(Self { value })
    }
    fn merge_from(&mut self, over: Self) {
        if !over.is_empty() {
            merge_values(&mut self.value, over.value);
        }
    }
    fn is_empty(&self) -> bool {
        match &self.value {
            Value::Text(text) => text.is_empty(),
            Value::List(items) => items.is_empty(),
            Value::Map(entries) => entries.is_empty(),
            value => matches!(value, Value::Null | Value::Int(0)),
        }
    }
    fn print(&self) -> Value {
        self.value.clone()
    }
}

/// A reference to a variable in the client's environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Variable {
    pub name: String,
    /// The value in the environment of the file that refers to it. `None` if unset.
    pub(super) value: Option<String>,
}

impl Variable {
    /// Returns its value, which may come from `.env`.
    pub fn value(&self) -> Option<&str> {
        self.value.as_deref()
    }
}

impl Section for Variable {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let name = node.text()?.to_owned();
        Ok(Self { name, value: None })
    }
    fn merge_from(&mut self, over: Self) {
        if !over.is_empty() {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        self.name.is_empty()
    }
    fn print(&self) -> Value {
        Value::text(&self.name)
    }
}

/// Nanoseconds, written `1m30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Duration(pub i64);

impl Section for Duration {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let nanos = node
            .text()
            .ok()
            .and_then(|text| skep_units::parse_duration(text).ok());
        nanos
            .map(Self)
            .ok_or_else(|| node.type_error("a duration with a unit, such as 30s or 1m30s"))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.merge_from(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0 == 0
    }
    fn print(&self) -> Value {
        Value::text(skep_units::duration(self.0))
    }
}

/// Bytes, written `50M`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bytes(pub i64);

impl Section for Bytes {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        skep_units::ram_in_bytes(&node.scalar()?)
            .map(Self)
            .map_err(|_| node.type_error("a size such as 50M"))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.merge_from(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0 == 0
    }
    fn print(&self) -> Value {
        Value::text(self.0.to_string())
    }
}

/// Bytes, printed as a number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size(pub i64);

impl Section for Size {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        Bytes::read(node, dropped).map(|bytes| Self(bytes.0))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.merge_from(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0 == 0
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// A ratio, stored as `f32` to match the precision of Docker's client.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Ratio(pub f32);

impl Section for Ratio {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        node.float().map(|index| Self(index as f32))
    }
    fn merge_from(&mut self, over: Self) {
        if over.0 != 0.0 {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        self.0 == 0.0
    }
    fn print(&self) -> Value {
        // Convert through the shortest decimal form to print 0.3, not 0.30000001192092896.
        Value::Float(self.0.to_string().parse().unwrap_or_default())
    }
}

/// A list of strings, or a single string.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StringList(pub Vec<String>);

impl Section for StringList {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match &node.value {
            Value::Text(text) => Ok(Self(vec![text.clone()])),
            _ => Section::read(node, dropped).map(Self),
        }
    }
    fn merge_from(&mut self, over: Self) {
        self.0.extend(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// One entry of `depends_on`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Dependency {
    pub service: String,
    /// The condition to wait for, if any.
    pub condition: Option<String>,
    /// If false, the dependency is ignored when the service is not in the stack.
    pub is_required: bool,
}

/// The entries of `depends_on`, in file order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependencies(pub Vec<Dependency>);

impl Section for Dependencies {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let Value::Map(entries) = &node.value else {
            let names: Vec<String> = Section::read(node, dropped)?;
            let dependency = |service| Dependency {
                service,
                condition: None,
                is_required: true,
            };
            return Ok(Self(names.into_iter().map(dependency).collect()));
        };
        // `extensions` has already parsed each entry's options into a `[condition, required]` list.
        let dependency = |entry: &Entry| {
            let (condition, required) = match entry.node.items() {
                Ok([condition, required]) => (condition.text().ok(), required.boolean().ok()),
                _ => (None, None),
            };
            Dependency {
                service: entry.key.clone(),
                condition: condition.map(str::to_owned),
                is_required: required != Some(false),
            }
        };
        Ok(Self(entries.iter().map(dependency).collect()))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.extend(over.0);
    }
    fn reset(&mut self, path: &[String]) {
        self.0
            .retain(|dependency| path.first().is_some_and(|name| *name != dependency.service));
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        Value::list(self.0.iter().map(|item| Value::text(&item.service)))
    }
}

/// A program and its arguments, or a line that is split as a shell would.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Command(pub Vec<String>);

impl Section for Command {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match &node.value {
            Value::Text(line) => shell::split(line)
                .map(Self)
                .map_err(|message| node.error(message)),
            _ => Section::read(node, dropped).map(Self),
        }
    }
    fn merge_from(&mut self, over: Self) {
        if !over.0.is_empty() {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// A health check command: `CMD` and arguments, or `CMD-SHELL` and a command line. A plain string
/// means `CMD-SHELL`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HealthTest(pub Vec<String>);

impl Section for HealthTest {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match &node.value {
            Value::Text(line) => Ok(Self(vec!["CMD-SHELL".to_owned(), line.clone()])),
            _ => Section::read(node, dropped).map(Self),
        }
    }
    /// Replaces the command. Docker's client concatenates the two, so the check never passes.
    fn merge_from(&mut self, over: Self) {
        if !over.0.is_empty() {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// A mapping of strings, or a list of `name=value`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pairs(pub BTreeMap<String, String>);

impl Section for Pairs {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let pairs = parse_pairs(node)?.into_iter();
        Ok(Self(
            pairs.map(|(k, v)| (k, v.unwrap_or_default())).collect(),
        ))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.extend(over.0);
    }
    fn reset(&mut self, path: &[String]) {
        self.0.reset(path);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        Value::map(sorted(&self.0).map(|(k, v)| (k, Value::text(v))))
    }
}

/// Environment variables. A variable without a value takes it from the client's environment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Environment(pub BTreeMap<String, Option<String>>);

impl Section for Environment {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        Ok(Self(parse_pairs(node)?.into_iter().collect()))
    }
    fn merge_from(&mut self, over: Self) {
        for (name, over) in over.0 {
            let value = self.0.entry(name).or_default();
            if value.as_ref().is_none_or(String::is_empty)
                || over.as_ref().is_some_and(|v| !v.is_empty())
            {
                *value = over;
            }
        }
    }
    fn reset(&mut self, path: &[String]) {
        self.0.reset(path);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        let text = |value: &Option<String>| value.as_ref().map_or(Value::Null, Value::text);
        Value::map(sorted(&self.0).map(|(name, value)| (name, text(value))))
    }
}

/// The expected type in error messages about key-value pairs.
const EXPECTED_PAIRS: &str = "a mapping or a list";

/// Parses a mapping, or a list of `name=value` or bare `name` items.
fn parse_pairs(node: &Node) -> Result<Vec<(String, Option<String>)>, ComposeError> {
    if let Value::List(items) = &node.value {
        let pair = |(index, item): (usize, &Node)| {
            let text = item.text().map_err(|p| p.within(index.to_string()))?;
            Ok(match text.split_once('=') {
                Some((name, value)) => (name.to_owned(), Some(value.to_owned())),
                None => (text.to_owned(), None),
            })
        };
        return items.iter().enumerate().map(pair).collect();
    }
    let entries = node
        .entries()
        .map_err(|_| node.type_error(EXPECTED_PAIRS))?;
    let pair = |entry: &Entry| match entry.node.value {
        Value::Null => Ok((entry.key.clone(), None)),
        _ => match entry.node.scalar() {
            Ok(text) => Ok((entry.key.clone(), Some(text))),
            Err(error) => Err(error.within(&entry.key)),
        },
    };
    entries.iter().map(pair).collect()
}

/// Extra hosts, stored as `name:address`. The input may also be `name=address`, or a mapping with
/// one or more addresses per name. IPv6 addresses may be in brackets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Hosts(pub Vec<String>);

impl Section for Hosts {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let host = |name: &str, address: &str| {
            let bare = address.strip_circumfix('[', ']');
            format!("{name}:{}", bare.unwrap_or(address))
        };
        if let Value::List(items) = &node.value {
            let read = |item: &Node| {
                let text = item.text()?;
                let pair = text.split_once('=').or_else(|| text.split_once(':'));
                pair.map(|(name, address)| host(name, address))
                    .ok_or_else(|| item.type_error("a name and an address: NAME=ADDRESS"))
            };
            return items.iter().map(read).collect::<Result<_, _>>().map(Self);
        }
        let mut hosts = Vec::new();
        let entries = node.entries();
        for Entry { key, node, .. } in entries.map_err(|_| node.type_error(EXPECTED_PAIRS))? {
            let addresses: &[Node] = match &node.value {
                Value::Null => &[],
                Value::List(items) => items.as_slice(),
                _ => std::slice::from_ref(node),
            };
            for address in addresses {
                let address = address.scalar().map_err(|error| error.within(key))?;
                hosts.push(host(key, &address));
            }
        }
        hosts.sort_unstable();
        Ok(Self(hosts))
    }
    fn merge_from(&mut self, over: Self) {
        self.0.extend(over.0);
    }
    fn reset(&mut self, path: &[String]) {
        let has_name =
            |host: &str, name: &String| host.split_once(':').is_some_and(|item| item.0 == name);
        self.0
            .retain(|host| path.first().is_some_and(|name| !has_name(host, name)));
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}

/// A process resource limit. A single number sets both the soft and the hard limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ulimit {
    pub soft: i64,
    pub hard: i64,
    /// Written as one number.
    is_single: bool,
}

impl Section for Ulimit {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let Value::Map(entries) = &node.value else {
            let both = node.integer()?;
            return Ok(Self {
                soft: both,
                hard: both,
                is_single: true,
            });
        };
        let limit = |key: &str| {
            let entry = entries.iter().find(|entry| entry.key == key);
            let missing =
                || node.error(format!("{key} is required: a mapping must set both limits"));
            let node = &entry.ok_or_else(missing)?.node;
            node.integer().map_err(|error| error.within(key))
        };
        Ok(Self {
            soft: limit("soft")?,
            hard: limit("hard")?,
            is_single: false,
        })
    }
    fn merge_from(&mut self, over: Self) {
        *self = over;
    }
    fn is_empty(&self) -> bool {
        false
    }
    fn print(&self) -> Value {
        if self.is_single && self.soft != 0 {
            return self.soft.print();
        }
        let limits = [("soft", self.soft), ("hard", self.hard)];
        let limits = limits.into_iter().filter(|(_, limit)| *limit != 0);
        Value::map(limits.map(|(key, limit)| (key, limit.print())))
    }
}

/// The `external` key: whether the object already exists outside the stack. Older files give its
/// name here, as `external.name`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct External {
    pub is_external: bool,
    pub(super) name: String,
}

impl Section for External {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let Value::Map(entries) = &node.value else {
            return Ok(Self {
                is_external: node.boolean()?,
                name: String::new(),
            });
        };
        let mut external = Self {
            is_external: true,
            name: String::new(),
        };
        for entry in entries {
            match entry.key.as_str() {
                "name" => {
                    external.name = entry.node.text().map_err(|p| p.within("name"))?.to_owned()
                }
                _ => super::section::handle_unknown_key(entry, &["name"], &[], dropped)?,
            }
        }
        Ok(external)
    }
    fn merge_from(&mut self, over: Self) {
        if over.is_external {
            *self = over;
        }
    }
    fn is_empty(&self) -> bool {
        !self.is_external
    }
    fn print(&self) -> Value {
        Value::Bool(self.is_external)
    }
}

/// The `env_file` entries, which are read before `environment`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvFiles(pub Vec<EnvFile>);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnvFile {
    /// The path as written in the stack file.
    pub path: String,
    /// A missing file is not an error.
    pub is_optional: bool,
    /// `format: raw`: values are taken literally.
    pub(super) is_raw: bool,
    pub(super) position: Position,
}

impl Section for EnvFiles {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let mut file = |node: &Node| {
            let mut file = EnvFile {
                position: node.position,
                ..EnvFile::default()
            };
            let Value::Map(entries) = &node.value else {
                node.text()?.clone_into(&mut file.path);
                return Ok(file);
            };
            for entry in entries {
                match entry.key.as_str() {
                    "path" => entry.node.text()?.clone_into(&mut file.path),
                    "required" => file.is_optional = !entry.node.boolean()?,
                    "format" if entry.node.value == Value::text("raw") => file.is_raw = true,
                    _ => super::section::handle_unknown_key(
                        entry,
                        &["path", "required"],
                        &["format"],
                        dropped,
                    )?,
                }
            }
            Ok(file)
        };
        match &node.value {
            Value::Text(_) => Ok(Self(vec![file(node)?])),
            _ => node
                .items()?
                .iter()
                .map(file)
                .collect::<Result<_, _>>()
                .map(Self),
        }
    }
    fn merge_from(&mut self, over: Self) {
        self.0.extend(over.0);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        Value::list(self.0.iter().map(|file| Value::text(&file.path)))
    }
}

/// The networks of a service: a list of names, or a mapping from name to attachment options.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Attachments(pub BTreeMap<String, Option<Attachment>>);

impl Section for Attachments {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        match &node.value {
            Value::List(_) => {
                let names: Vec<String> = Section::read(node, dropped)?;
                Ok(Self(names.into_iter().map(|name| (name, None)).collect()))
            }
            _ => Section::read(node, dropped).map(Self),
        }
    }
    /// Merges the attachments. A later file's aliases replace the earlier ones.
    fn merge_from(&mut self, over: Self) {
        for (name, over) in over.0 {
            let attachment = self.0.entry(name).or_default();
            if let Some(attachment) = attachment.as_mut()
                && let Some(_) = &over
            {
                attachment.aliases.clear();
            }
            attachment.merge_from(over);
        }
    }
    fn reset(&mut self, path: &[String]) {
        self.0.reset(path);
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}
