//! `stack ls`, `ps`, `services` and `rm`.

use super::{check_name, of_stack};
use crate::cli::command::{Arity, Command, Invocation};
use crate::cli::exit::{self, Exit, Outcome};
use crate::cli::filters::Filters;
use crate::cli::format::{Listing, Row};
use crate::cli::http::{Query, escape};
use crate::cli::json::Value;
use crate::cli::units::natural_key;
use crate::cli::{service, task};
use skep_control::compose::NAMESPACE_LABEL;
use std::collections::BTreeMap;

pub(super) const LIST: Command = Command::new(
    &["stack ls", "stack list"],
    "[OPTIONS]",
    "List stacks",
    Arity::Exactly(0),
    &[". format string Format output using a template, table TEMPLATE, or json"],
    list,
);

pub(super) const PS: Command = Command::new(
    &["stack ps"],
    "[OPTIONS] STACK",
    "List a stack's tasks",
    Arity::Exactly(1),
    &[task::FLAGS],
    ps,
);

pub(super) const SERVICES: Command = Command::new(
    &["stack services"],
    "[OPTIONS] STACK",
    "List a stack's services",
    Arity::Exactly(1),
    &[service::LIST_FLAGS],
    services,
);

pub(super) const REMOVE: Command = Command::new(
    &["stack rm", "stack remove", "stack down"],
    "[OPTIONS] STACK [STACK...]",
    "Remove stacks but keep their volumes",
    Arity::AtLeast(1),
    &["d detach bool Do not wait until their tasks are gone (the default)"],
    remove,
);

const LISTING: Listing = Listing {
    row_type: "formatter.stackContext",
    columns: "{{.Name}}\\t{{.Services}}",
    quiet: "{{.Name}}",
    headers: &[("Name", "NAME"), ("Services", "SERVICES")],
};

fn list(inv: &Invocation) -> Outcome {
    let mut filters = Filters::default();
    filters.add("label", NAMESPACE_LABEL);
    let services = inv
        .client
        .get(&Query::new().filters(&filters).on("/services"))?;
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for service in services.elements() {
        let labels = service.at("Spec.Labels");
        let stack = labels.get(NAMESPACE_LABEL).map_or("", Value::str);
        *counts.entry(stack).or_default() += 1;
    }
    let mut stacks: Vec<(&str, usize)> = counts.into_iter().collect();
    stacks.sort_by_cached_key(|(name, _)| natural_key(name));
    let row = |(name, count): (&str, usize)| {
        let row = Row::new().with("Name", name);
        row.with("Services", count.to_string()).done()
    };
    let rows: Vec<Value> = stacks.into_iter().map(row).collect();
    LISTING.print(&LISTING.choose(inv.flags.str("format"), false), &rows)
}

fn ps(inv: &Invocation) -> Outcome {
    let stack = &inv.operands[0];
    check_name(stack)?;
    let filters = with_stack(inv, stack)?;
    let tasks = inv
        .client
        .get(&Query::new().filters(&filters).on("/tasks"))?;
    if tasks.elements().is_empty() {
        return Err(Exit::failure(format!("nothing found in stack: {stack}")));
    }
    task::print(inv, tasks.elements().to_vec())
}

fn services(inv: &Invocation) -> Outcome {
    let stack = &inv.operands[0];
    check_name(stack)?;
    let filters = with_stack(inv, stack)?;
    let query = Query::new().with("status", "true").filters(&filters);
    let services = inv.client.get(&query.on("/services"))?;
    if services.elements().is_empty() {
        exit::warn(&format!("Nothing found in stack: {stack}"));
        return Ok(());
    }
    service::print(inv, &services)
}

/// Returns the user's filters plus the stack's label.
fn with_stack(inv: &Invocation, stack: &str) -> Outcome<Filters> {
    let mut filters = Filters::parse(inv.flags.list("filter"))?;
    filters.add("label", format!("{NAMESPACE_LABEL}={stack}"));
    Ok(filters)
}

fn remove(inv: &Invocation) -> Outcome {
    for stack in &inv.operands {
        check_name(stack)?;
    }
    let mut failures = Vec::new();
    for stack in &inv.operands {
        let mut is_empty = true;
        // Remove services first, so that the objects they use are no longer in use.
        for (noun, id, name) in [
            ("service", "ID", "Spec.Name"),
            ("secret", "ID", "Spec.Name"),
            ("config", "ID", "Spec.Name"),
            ("network", "Id", "Name"),
        ] {
            let found = inv.client.get(&of_stack(stack).on(&format!("/{noun}s")))?;
            let mut found: Vec<&Value> = found.elements().iter().collect();
            found.sort_by_cached_key(|of| natural_key(of.text(name)));
            for of in found {
                is_empty = false;
                exit::print_line(&format!("Removing {noun} {}", of.text(name)))?;
                let path = format!("/{noun}s/{}", escape(of.text(id)));
                if let Err(fault) = inv.client.delete(&path) {
                    let name = of.text(name);
                    failures.push(format!("Failed to remove {noun} {name}: {fault}"));
                }
            }
        }
        if is_empty {
            exit::warn(&format!("Nothing found in stack: {stack}"));
        }
        if inv.flags.changed("detach") && !inv.flags.bool("detach") {
            gone(inv, stack)?;
        }
    }
    Exit::all(failures)
}

/// Waits until all of a stack's tasks are in a terminal state.
fn gone(inv: &Invocation, stack: &str) -> Outcome {
    const LOOK_EVERY: std::time::Duration = std::time::Duration::from_millis(200);
    loop {
        let tasks = inv.client.get(&of_stack(stack).on("/tasks"))?;
        let is_over = |task: &Value| service::is_terminal(task.text("Status.State"));
        if tasks.elements().iter().all(is_over) {
            return Ok(());
        }
        std::thread::sleep(LOOK_EVERY);
    }
}
