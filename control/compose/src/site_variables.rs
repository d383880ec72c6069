//! Leaves the variables of `x-skep-site` *open* in a bundle, and fills them in at each site.
//!
//! While the bundle is made, an open variable has a *placeholder* as its value. Text keeps that
//! through every later step, so a site's value is never split or parsed. A key whose value has
//! another syntax, such as `ports`, is moved into an extension field until the value is known.
//!
//! Invariant: a placeholder in any other key is an error, so none is ever lost or deployed.

use super::error::ComposeError;
use super::interpolate::split_name;
use super::merge_tags::KeyPath;
use super::yaml::node::{Entry, MergeMode, Node, Value};
use super::{Stack, Surroundings, yaml};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use std::collections::{BTreeMap, BTreeSet};

/// The top-level key that lists the variables.
pub(super) const SITE_KEY: &str = "x-skep-site";
/// A top-level key of a stack with placeholders. Versions that know none refuse it by its name.
pub(super) const GUARD_KEY: &str = "needs-the-values-of-a-site";
/// The extension field of a service that holds its moved keys.
const MOVED_KEY: &str = "x-skep-site-keys";
/// A placeholder is these two around a name. An operator and its text in base64 may follow the name.
pub(super) const START: &str = "\u{27e6}site.";
pub(super) const END: char = '\u{27e7}';
/// Defaults nest no deeper than the interpolation allows.
const DEPTH_MAX: usize = 16;

/// The keys of a service whose values are text.
pub(super) const TEXT_KEYS: &[&str] = &[
    "command",
    "deploy.labels",
    "entrypoint",
    "environment",
    "healthcheck.test",
    "hostname",
    "labels",
    "post_start",
    "pre_stop",
    "user",
    "working_dir",
];
/// The keys of a service that are moved. None names a file or another object of the stack.
const MOVED_KEYS: &[&str] = &[
    "cpus",
    "deploy.placement",
    "deploy.replicas",
    "deploy.resources",
    "devices",
    "dns",
    "extra_hosts",
    "mem_limit",
    "ports",
    "scale",
];

impl Surroundings {
    /// Gives each of these variables its placeholder as its value.
    pub fn leave_open(&mut self, names: &BTreeSet<String>) {
        let placeholder = |name: &String| (name.clone(), format!("{START}{name}{END}"));
        self.environment.extend(names.iter().map(placeholder));
    }
}

/// Returns whether a text has a placeholder.
pub fn is_open(text: &str) -> bool {
    text.contains(START)
}

/// Returns whether `value` is the placeholder of the variable `name` itself.
pub(super) fn is_placeholder_of(name: &str, value: &str) -> bool {
    let inner = value.strip_circumfix(START, END);
    inner == Some(name)
}

/// Returns the placeholder of an expression such as `${NAME:-text}`. The text is encoded, because a
/// shell's rules or a separator may split what holds it.
pub(super) fn with_operator(name: &str, operator: &str, text: &str) -> String {
    format!(
        "{START}{name}{operator}.{}{END}",
        URL_SAFE_NO_PAD.encode(text)
    )
}

/// Reads the value of [`SITE_KEY`].
pub(super) fn read_names(node: &Node) -> Result<BTreeSet<String>, ComposeError> {
    let name = |item: &Node| match split_name(item.text()?) {
        Some((name, "")) => Ok(name.to_owned()),
        _ => Err(item.type_error("the name of a variable, without $")),
    };
    node.items()?.iter().map(name).collect()
}

/// Returns the names of the open variables in a text, with those in their defaults.
pub fn open_variables(text: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let mut texts = vec![(text.to_owned(), 0)];
    while let Some((text, depth)) = texts.pop().filter(|(_, depth)| *depth <= DEPTH_MAX) {
        for placeholder in text.split(START).skip(1).filter_map(Placeholder::parse) {
            names.insert(placeholder.name.to_owned());
            texts.push((placeholder.text, depth + 1));
        }
    }
    names
}

fn has_placeholder(node: &Node) -> bool {
    match &node.value {
        Value::Text(text) => is_open(text),
        Value::List(items) => items.iter().any(has_placeholder),
        Value::Map(entries) => entries.iter().any(|entry| has_placeholder(&entry.node)),
        _ => false,
    }
}

fn misplaced(entry: &Entry) -> ComposeError {
    let message = format!(
        "cannot use a variable of {SITE_KEY}: those work in a config's content, and in a service's \
         {} and {}",
        TEXT_KEYS.join(", "),
        MOVED_KEYS.join(", ")
    );
    ComposeError::new(entry.position, message).within(&entry.key)
}

/// Moves the keys of a file that cannot be read before their values are known.
pub(super) fn move_open_keys(top: &mut [Entry]) -> Result<(), ComposeError> {
    for section in top.iter_mut().filter(|entry| has_placeholder(&entry.node)) {
        let name = section.key.clone();
        let objects = match &mut section.node.value {
            // Only an anchor can bring an extension field into the stack, and that is checked there.
            _ if name.starts_with("x-") => continue,
            Value::Map(objects) => objects,
            _ => return Err(misplaced(section)),
        };
        for object in objects
            .iter_mut()
            .filter(|entry| has_placeholder(&entry.node))
        {
            let checked = match (name.as_str(), &mut object.node.value) {
                ("services", Value::Map(keys)) => move_keys_of_service(keys),
                ("configs", Value::Map(keys)) => {
                    let mut others = keys.iter().filter(|entry| entry.key != "content");
                    let open = others.find(|entry| has_placeholder(&entry.node));
                    open.map_or(Ok(()), |entry| Err(misplaced(entry)))
                }
                _ => return Err(misplaced(object).within(name)),
            };
            checked.map_err(|problem| problem.within(&object.key).within(&name))?;
        }
    }
    Ok(())
}

/// Returns the paths that a file replaces in earlier files, which its moved keys or theirs would hide.
pub(super) fn replaced_paths(services: &[Entry]) -> Vec<KeyPath> {
    let mut paths = Vec::new();
    for service in services {
        let start = ["services".to_owned(), service.key.clone()];
        for Replaced { field, is_tagged } in replaced_fields(&service.node, &[]) {
            paths.push([&start[..], &[MOVED_KEY.to_owned()], &field].concat());
            // The tag may be about to move with its key.
            if is_tagged {
                paths.push([&start[..], &field].concat());
            }
        }
    }
    paths
}

struct Replaced {
    field: KeyPath,
    is_tagged: bool,
}

/// Returns the fields below `path` that can be moved, and that replace an earlier file's value.
fn replaced_fields(node: &Node, path: &[String]) -> Vec<Replaced> {
    let Value::Map(entries) = &node.value else {
        return Vec::new();
    };
    let mut fields = Vec::new();
    for entry in entries {
        let field = [path, std::slice::from_ref(&entry.key)].concat();
        let is_related = |moved: &&str| {
            moved
                .split('.')
                .zip(&field)
                .all(|(one, other)| one == other)
        };
        if !MOVED_KEYS.iter().any(is_related) {
            continue;
        }
        let is_tagged = entry.node.merge != MergeMode::Combine;
        match entry.node.value {
            _ if is_tagged => fields.push(Replaced { field, is_tagged }),
            Value::Map(_) => fields.extend(replaced_fields(&entry.node, &field)),
            // Lists are appended, and an empty key states nothing.
            Value::List(_) | Value::Null => {}
            _ => fields.push(Replaced { field, is_tagged }),
        }
    }
    fields
}

fn move_keys_of_service(keys: &mut Vec<Entry>) -> Result<(), ComposeError> {
    let moved = take_open_keys(keys, "")?;
    if !moved.is_empty() {
        keys.push(Entry {
            key: MOVED_KEY.to_owned(),
            node: Value::Map(moved).into(),
            ..Entry::default()
        });
    }
    Ok(())
}

/// Removes the keys to move from a mapping at the path `prefix`, and returns them.
fn take_open_keys(keys: &mut Vec<Entry>, prefix: &str) -> Result<Vec<Entry>, ComposeError> {
    let mut moved = Vec::new();
    for mut entry in std::mem::take(keys) {
        let path = format!("{prefix}{}", entry.key);
        let is_text = TEXT_KEYS.contains(&path.as_str()) || entry.key.starts_with("x-");
        if is_text || !has_placeholder(&entry.node) {
            keys.push(entry);
        } else if MOVED_KEYS.contains(&path.as_str()) {
            moved.push(entry);
        } else if let Value::Map(inner) = &mut entry.node.value {
            let taken = take_open_keys(inner, &format!("{path}."));
            let taken = taken.map_err(|problem| problem.within(&entry.key))?;
            moved.push(Entry {
                key: entry.key.clone(),
                node: Value::Map(taken).into(),
                ..Entry::default()
            });
            keys.push(entry);
        } else {
            return Err(misplaced(&entry));
        }
    }
    Ok(moved)
}

impl Stack {
    /// Marks a stack that has placeholders, so that no older version deploys those.
    pub(super) fn guard_open_variables(&mut self) {
        self.extensions.set(GUARD_KEY, Value::Bool(true));
    }
}

/// The parts of a placeholder.
struct Placeholder<'a> {
    name: &'a str,
    operator: &'a str,
    text: String,
    /// What follows it.
    rest: &'a str,
}

impl<'a> Placeholder<'a> {
    /// `after_start` begins behind [`START`].
    fn parse(after_start: &'a str) -> Option<Self> {
        let (inner, rest) = after_start.split_once(END)?;
        let (name, expression) = split_name(inner)?;
        let (operator, encoded) = expression.split_once('.').unwrap_or_default();
        let text = String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?;
        Some(Self {
            name,
            operator,
            text,
            rest,
        })
    }
}

/// One site's values, while they are filled in.
struct Filling<'a> {
    values: &'a BTreeMap<String, String>,
    missing: BTreeSet<String>,
}

impl Filling<'_> {
    fn text(&mut self, text: &str, depth: usize) -> String {
        let mut parts = text.split(START);
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let Some(placeholder) = Placeholder::parse(part).filter(|_| depth <= DEPTH_MAX) else {
                filled.extend([START, part]);
                continue;
            };
            // With a colon, an empty value counts as unset.
            let value = self.values.get(placeholder.name);
            let value =
                value.filter(|value| !value.is_empty() || !placeholder.operator.starts_with(':'));
            match (placeholder.operator.trim_start_matches(':'), value) {
                ("-", None) | ("+", Some(_)) => filled += &self.text(&placeholder.text, depth + 1),
                ("+", None) => {}
                (_, Some(value)) => filled += value,
                (_, None) => _ = self.missing.insert(placeholder.name.to_owned()),
            }
            filled += placeholder.rest;
        }
        filled
    }

    fn node(&mut self, node: &mut Node) {
        match &mut node.value {
            Value::Text(text) if is_open(text) => *text = self.text(text, 0),
            Value::List(items) => items.iter_mut().for_each(|item| self.node(item)),
            Value::Map(entries) => {
                for entry in entries.iter_mut() {
                    entry.key = self.text(&entry.key, 0);
                    self.node(&mut entry.node);
                }
                let moved = entries
                    .extract_if(.., |entry| entry.key == MOVED_KEY)
                    .last();
                if let Some(moved) = moved {
                    super::section::merge_values(&mut node.value, moved.node.value);
                }
            }
            _ => {}
        }
    }
}

/// Returns the stack file of a bundle with one site's values.
///
/// # Errors
/// Names the variables that have neither a value nor a default.
pub fn fill_site_values(text: &str, values: &BTreeMap<String, String>) -> Result<String, String> {
    let (mut entries, _) =
        yaml::read::read_document(text).map_err(|problem| problem.to_string())?;
    entries.retain(|entry| entry.key != GUARD_KEY);
    let mut root = Node::from(Value::Map(entries));
    let mut filling = Filling {
        values,
        missing: BTreeSet::new(),
    };
    filling.node(&mut root);
    if filling.missing.is_empty() {
        Ok(yaml::print::print_document::<true>(&root.value))
    } else {
        Err(format!(
            "it has no value for {}",
            Vec::from_iter(filling.missing).join(", ")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BundleSettings, File, Loaded, Specs, read};

    fn load(text: &str, context: Surroundings) -> Result<Loaded, String> {
        let file = File {
            text: text.to_owned(),
            ..File::default()
        };
        let loaded = read(&[file], context).and_then(|draft| draft.finish(&BTreeMap::new()));
        loaded.map_err(|problem| problem.to_string())
    }

    fn context(values: &[(&str, &str)]) -> Surroundings {
        let pair = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        Surroundings {
            folder: "/".to_owned(),
            environment: values.iter().map(pair).collect(),
            interpolates: true,
        }
    }

    fn at_site(text: &str, values: &[(&str, &str)]) -> Result<Specs, String> {
        let mut open = context(&[("CLOSED", "fixed"), ("A", "the laptop's")]);
        open.leave_open(&["A", "B"].map(str::to_owned).into());
        let bundled = load(text, open)?
            .stack
            .to_bundle_yaml(&BundleSettings::default());
        assert!(bundled.contains(GUARD_KEY) && !bundled.contains("laptop"));
        let filled = fill_site_values(&bundled, &context(values).environment)?;
        let loaded = load(&filled, Surroundings::default())?;
        loaded.specs("shop").map_err(|problem| problem.to_string())
    }

    fn service(keys: &str) -> String {
        format!("services:\n  web: {{image: web, {keys}}}")
    }

    #[test]
    fn a_later_file_wins_over_an_open_key_as_over_any_other() {
        let values = [("A", "3"), ("B", "4")];
        let merged = |texts: [&str; 2], context: Surroundings| {
            let files = texts.map(|keys| File {
                text: service(keys),
                ..File::default()
            });
            let draft = read(&files, context).unwrap();
            draft.finish(&BTreeMap::new()).unwrap()
        };
        for texts in [
            ["ports: ['${A}:80']", "ports: !reset []"],
            ["ports: ['${A}:80']", "ports: !override ['81:81']"],
            ["ports: ['80:80']", "ports: !override ['${B}:81']"],
            ["deploy: {replicas: '${A}'}", "deploy: {replicas: 1}"],
            ["deploy: {replicas: '${A}'}", "deploy: !reset {}"],
            ["deploy: {replicas: '${A}'}", "deploy: {replicas: '${B}'}"],
            ["deploy: {replicas: '${A}'}", "hostname: web"],
        ] {
            let mut open = context(&[]);
            open.leave_open(&["A", "B"].map(str::to_owned).into());
            let bundled = merged(texts, open)
                .stack
                .to_bundle_yaml(&BundleSettings::default());
            let filled = fill_site_values(&bundled, &context(&values).environment).unwrap();
            let at_site = load(&filled, Surroundings::default()).unwrap();
            let direct = merged(texts, context(&values));
            let services = |loaded: Loaded| loaded.specs("shop").unwrap().services;
            assert_eq!(services(at_site), services(direct), "{texts:?}");
        }
    }

    #[test]
    fn a_site_gets_what_the_file_means_with_its_values() {
        let odd = "a: 'b'\n  - $c \"d\" # \u{27e6}";
        for (keys, values) in [
            (
                "environment: {X: '$A/${B}/$CLOSED/$$A'}",
                &[("A", odd), ("B", "")][..],
            ),
            ("environment: [A, 'Y=$B']", &[("A", "true"), ("B", "007")]),
            ("labels: {x: '${A:-no ${B-b} $${B}}'}", &[("A", "")]),
            ("labels: {x: '${A:+on}${B+on}${NONE:-${A}}'}", &[("A", "1")]),
            (
                "command: [run, '${A:?needed}'], user: $B",
                &[("A", odd), ("B", "7")],
            ),
            ("ports: ['${A}:80', '443:443']", &[("A", "8080")]),
            (
                "deploy: {replicas: '${A:-0}', labels: {b: $B}}",
                &[("B", "1")],
            ),
            (
                "mem_limit: '${A}m', devices: [$B]",
                &[("A", "64"), ("B", "/dev/ttyS0")],
            ),
            ("deploy: {resources: {limits: {cpus: $A}}}", &[("A", "0.5")]),
        ] {
            let text = service(keys);
            let direct = context(&[values, &[("CLOSED", "fixed")]].concat());
            let expected = load(&text, direct).unwrap().specs("shop").unwrap();
            assert_eq!(at_site(&text, values), Ok(expected), "{keys}");
        }
    }

    #[test]
    fn a_value_stays_one_argument() {
        let specs = at_site(&service("command: 'echo $A'"), &[("A", "a 'b")]).unwrap();
        let container = &specs.services[0].task_template.container_spec;
        assert_eq!(container.args, ["echo", "a 'b"]);
    }

    #[test]
    fn what_cannot_be_filled_in_is_named() {
        for (text, expected) in [
            (service("environment: {X: $A$B}"), "no value for A, B"),
            (service("labels: {x: '${A:?}'}"), "no value for A"),
            (service("ports: ['${A:-http}:80']"), "http"),
            (service("volumes: ['./$A:/a']"), "services.web.volumes"),
            (service("deploy: {mode: $A}"), "services.web.deploy.mode"),
            (
                "services: {web: {image: 'web:$A'}}".to_owned(),
                "services.web.image",
            ),
            ("volumes: {data: {name: $A}}".to_owned(), "volumes.data"),
        ] {
            let error = at_site(&text, &[]).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
