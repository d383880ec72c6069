//! skep's extensions to the stack file format. The extra keys are translated to service labels, so
//! the printed form of a file can be deployed with Docker's client and has the same meaning.

use super::docker_keys::put;
use super::model::Service;
use super::node::{Entry, Merge, Node, Value};
use super::part::{Dropped, unknown};
use super::problem::{Place, Problem, nearest};
use super::value::Dependency;
use crate::model::{DEPENDS_LABEL, PREFETCH_LABEL};
use std::collections::BTreeSet;

/// Key that makes a service wait for its `depends_on` services. At the top level it applies to all
/// services.
const DEPENDS: &str = "x-skep-depends";

/// Key that pulls a service's image to all its nodes first. Allowed per service or at the top
/// level.
const PREFETCH: &str = "x-skep-prefetch";

/// Compose's `depends_on` conditions and their names in the label.
const CONDITIONS: &[(&str, &str)] = &[
    ("service_started", "started"),
    ("service_healthy", "healthy"),
    ("service_completed_successfully", "completed"),
];

/// The keys under `deploy.schedule`, and their labels.
const SCHEDULE: &[(&str, &str)] = &[
    ("cron", "skep.schedule"),
    ("zone", "skep.schedule.zone"),
    ("overlap", "skep.schedule.overlap"),
    ("catch_up", "skep.schedule.catch-up"),
];

/// File-level defaults, which a service can override.
#[derive(Clone, Copy, Default)]
pub(super) struct Asked {
    /// Wait for all dependencies.
    waits: bool,
    /// Prefetch the image.
    prefetches: bool,
}

impl Asked {
    /// Reads the defaults from the file's top-level entries.
    pub(super) fn of(top: &[Entry]) -> Result<Self, Problem> {
        Self::default().or(top)
    }

    /// Returns these settings, overridden by `entries`.
    fn or(self, entries: &[Entry]) -> Result<Self, Problem> {
        let says = |key: &str, otherwise: bool| {
            let own = entries.iter().find(|entry| entry.key == key);
            let problem = |problem: Problem| problem.within(key);
            own.map_or(Ok(otherwise), |own| own.node.boolean().map_err(problem))
        };
        Ok(Self {
            waits: says(DEPENDS, self.waits)?,
            prefetches: says(PREFETCH, self.prefetches)?,
        })
    }
}

/// Returns the labels that a service key translates to. `word` is the key's path.
pub(super) fn labels_of(word: &[String]) -> Vec<&'static str> {
    match word {
        [deploy, word] if deploy == "deploy" && word == "schedule" => {
            SCHEDULE.iter().map(|(_, label)| *label).collect()
        }
        _ => Vec::new(),
    }
}

/// Translates one service's extension keys into labels.
pub(super) fn translate(
    service: &mut Vec<Entry>,
    asked: Asked,
    dropped: &mut Dropped,
) -> Result<(), Problem> {
    schedule(service)?;
    let Asked { waits, prefetches } = asked.or(service)?;
    if prefetches {
        let place = service.first().map(|of| of.place).unwrap_or_default();
        label(service, PREFETCH_LABEL, place, Value::text("true"));
    }
    let mut stated = service
        .iter_mut()
        .filter(|entry| entry.node.merge != Merge::Neither);
    match stated.find(|entry| entry.key == "depends_on") {
        Some(others) => dependencies(&mut others.node, waits, dropped)
            .map_err(|problem| problem.within("depends_on")),
        None => Ok(()),
    }
}

/// Normalizes `depends_on`. If `waits` is set, each dependency becomes `[condition, required]`.
fn dependencies(others: &mut Node, waits: bool, dropped: &mut Dropped) -> Result<(), Problem> {
    if let Value::List(items) = &others.value
        && waits
    {
        let named = |item: &Node| {
            item.merges()?;
            Ok::<_, Problem>(Entry {
                key: item.text()?.to_owned(),
                place: item.place,
                node: Node {
                    place: item.place,
                    ..Node::default()
                },
            })
        };
        others.value = Value::Map(items.iter().map(named).collect::<Result<_, _>>()?);
    }
    let Value::Map(entries) = &mut others.value else {
        return Ok(());
    };
    let stated = entries.iter_mut();
    for entry in stated.filter(|entry| entry.node.merge != Merge::Neither) {
        let asked = condition(entry, waits, dropped);
        let (condition, is_required) = asked.map_err(|problem| problem.within(&entry.key))?;
        if waits {
            entry.node.value = Value::list([Value::text(condition), Value::Bool(is_required)]);
        } else if condition != "started" {
            // Ignoring start order needs no warning: Swarm restarts a task that started too early.
            dropped.insert(format!("depends_on.condition (without {DEPENDS}: true)"));
        }
    }
    Ok(())
}

/// Sets a service's dependency label from the merged `depends_on` of all files, unless the label is
/// set explicitly. `known` has all services of the stack.
pub(super) fn wait(service: &mut Service, known: &BTreeSet<String>) {
    let labels = &mut service.deploy.labels.0;
    if labels.contains_key(DEPENDS_LABEL) {
        for of in &mut service.depends_on.0 {
            of.condition = None;
        }
        return;
    }
    let all = awaited(&service.depends_on.0).into_iter();
    let all = all.filter(|(of, _)| of.is_required || known.contains(&of.service));
    let all: Vec<String> = all
        .map(|(of, condition)| format!("{}:{condition}", of.service))
        .collect();
    if !all.is_empty() {
        labels.insert(DEPENDS_LABEL.to_owned(), all.join(","));
    }
}

/// Returns the dependencies to wait for, each with its condition.
pub(super) fn awaited(others: &[Dependency]) -> Vec<(&Dependency, &str)> {
    let mut all: Vec<(&Dependency, &str)> = Vec::new();
    for of in others {
        let Some(condition) = of.condition.as_deref() else {
            continue;
        };
        // A later file overrides an earlier one.
        match all.iter_mut().find(|known| known.0.service == of.service) {
            Some(known) => *known = (of, condition),
            None => all.push((of, condition)),
        }
    }
    all
}

/// Parses an entry such as `db: {condition: service_healthy, required: false}`. `required` has an
/// effect only if `waits` is set.
fn condition(
    entry: &Entry,
    waits: bool,
    dropped: &mut Dropped,
) -> Result<(&'static str, bool), Problem> {
    let (mut condition, mut is_required) = ("started", true);
    for stated in entry.node.entries()? {
        match stated.key.as_str() {
            "condition" => {
                condition = known(&stated.node).map_err(|problem| problem.within("condition"))?;
            }
            "required" if waits => {
                let said = stated.node.boolean();
                is_required = said.map_err(|problem| problem.within("required"))?;
            }
            key if key.starts_with("x-") => {}
            _ => unknown(stated, &["condition"], &["required", "restart"], dropped)?,
        }
    }
    Ok((condition, is_required))
}

/// Translates a Compose `depends_on` condition to its name in the `skep.depends-on` label.
fn known(node: &Node) -> Result<&'static str, Problem> {
    let text = node.text()?;
    let known = CONDITIONS.iter().find(|(word, _)| *word == text);
    known.map(|(_, word)| *word).ok_or_else(|| {
        let words = CONDITIONS.iter().map(|(word, _)| *word);
        node.must_be(&words.collect::<Vec<_>>().join(", or "))
    })
}

/// Translates `deploy.schedule`, a cron string or a map, into labels.
fn schedule(service: &mut Vec<Entry>) -> Result<(), Problem> {
    let deploy = service.iter_mut().find(|entry| entry.key == "deploy");
    let Some(Value::Map(deploy)) = deploy.map(|entry| &mut entry.node.value) else {
        return Ok(());
    };
    let Some(at) = deploy.iter().position(|entry| entry.key == "schedule") else {
        return Ok(());
    };
    let stated = deploy.remove(at);
    if stated.node.merge != Merge::Both {
        // Marks the labels of an earlier file's schedule for removal by `replace`.
        let mut cleared = stated.clone();
        cleared.node.merge = Merge::Neither;
        deploy.push(cleared);
    }
    if stated.node.merge == Merge::Neither {
        return Ok(());
    }
    let within = |problem: Problem| problem.within("schedule").within("deploy");
    let Value::Map(entries) = &stated.node.value else {
        let text = stated.node.text().map_err(within)?.to_owned();
        label(service, SCHEDULE[0].1, stated.place, Value::Text(text));
        return Ok(());
    };
    for entry in entries {
        let known = SCHEDULE.iter().find(|(word, _)| *word == entry.key);
        let Some((_, name)) = known else {
            let hint = nearest(&entry.key, SCHEDULE.iter().map(|(word, _)| *word));
            let hint = hint.map_or(String::new(), |word| format!(": did you mean {word}?"));
            let what = format!("Additional property {} is not allowed{hint}", entry.key);
            return Err(within(Problem::new(entry.place, what)));
        };
        let text = entry
            .node
            .text()
            .map_err(|problem| within(problem.within(&entry.key)))?;
        let value = Value::text(text);
        label(service, name, entry.place, value);
    }
    Ok(())
}

/// Adds a label to the service, unless it is already set. `place` is its source position.
fn label(service: &mut Vec<Entry>, name: &str, place: Place, value: Value) {
    let node = Node {
        place,
        value,
        ..Node::default()
    };
    let deploy = service.iter_mut().find(|entry| entry.key == "deploy");
    if let Some(Value::Map(deploy)) = deploy.map(|entry| &mut entry.node.value) {
        let labels = deploy.iter_mut().find(|entry| entry.key == "labels");
        if let Some(Value::List(labels)) = labels.map(|entry| &mut entry.node.value) {
            let begin = format!("{name}=");
            let is_it =
                |item: &Node| matches!(&item.value, Value::Text(text) if text.starts_with(&begin));
            if let Value::Text(text) = node.value
                && !labels.iter().any(is_it)
            {
                let value = Value::Text(begin + &text);
                labels.push(Node {
                    place,
                    value,
                    ..Node::default()
                });
            }
            return;
        }
    }
    let key = name.to_owned();
    put(
        service,
        &["deploy", "labels", name],
        Entry { key, place, node },
    );
}
