//! Container commands that need only one API call per container.

use std::io;

use hyper::Method;

use super::target::{each, path};
use crate::cli::command::Invocation;
use crate::cli::exit::{self, Exit, Outcome};
use crate::cli::files::write_to;
use crate::cli::filters::Filters;
use crate::cli::format::join_host_port;
use crate::cli::http::{Query, Upload};
use crate::cli::units::natural_key;
use crate::cli::{help, node, prompt, table, units};

/// Builds the query for `stop` and `restart`.
fn stop_query(inv: &Invocation) -> Query {
    let timeout = inv.flags.int("timeout").or_else(|| inv.flags.int("time"));
    let query = Query::new().some("signal", inv.flags.str("signal"));
    match timeout {
        Some(seconds) => query.with("t", seconds.to_string()),
        None => query,
    }
}

pub(super) fn stop(inv: &Invocation) -> Outcome {
    let query = stop_query(inv).on("/stop");
    each(inv, |name| {
        inv.client.post(&path(name, &query), None).map(|_| true)
    })
}

pub(super) fn restart(inv: &Invocation) -> Outcome {
    let query = stop_query(inv).on("/restart");
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv.client.post(&path(name, &query), None) {
            Ok(_) => exit::print_line(name)?,
            Err(fault) => failures.push(fault.to_string()),
        }
    }
    Exit::all(failures)
}

pub(super) fn kill(inv: &Invocation) -> Outcome {
    let query = Query::new()
        .some("signal", inv.flags.str("signal"))
        .on("/kill");
    each(inv, |name| {
        inv.client.post(&path(name, &query), None).map(|_| true)
    })
}

pub(super) fn remove(inv: &Invocation) -> Outcome {
    let flags = &inv.flags;
    let force = flags.bool("force");
    let query = Query::new()
        .flag("v", flags.bool("volumes"))
        .flag("link", flags.bool("link"))
        .flag("force", force)
        .on("");
    each(inv, |name| {
        match inv.client.delete(&path(name.trim_matches('/'), &query)) {
            // With `--force`, a missing container is not an error.
            Err(fault) if force && fault.is_not_found() => Ok(false),
            other => other.map(|_| true),
        }
    })
}

pub(super) fn pause(inv: &Invocation) -> Outcome {
    each(inv, |name| {
        inv.client.post(&path(name, "/pause"), None).map(|_| true)
    })
}

pub(super) fn unpause(inv: &Invocation) -> Outcome {
    each(inv, |name| {
        inv.client.post(&path(name, "/unpause"), None).map(|_| true)
    })
}

pub(super) fn wait(inv: &Invocation) -> Outcome {
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv.client.post(&path(name, "/wait"), None) {
            Ok(answer) => exit::print_line(&answer.int("StatusCode").to_string())?,
            Err(fault) => failures.push(fault.to_string()),
        }
    }
    Exit::all(failures)
}

pub(super) fn rename(inv: &Invocation) -> Outcome {
    let [old, new] = [0, 1].map(|i| inv.operands[i].trim());
    if old.is_empty() || new.is_empty() {
        return Err(Exit::failure(
            "Error: Neither old nor new names may be empty",
        ));
    }
    let url = path(old, &Query::new().with("name", new).on("/rename"));
    inv.client.post(&url, None).map(drop).map_err(|fault| {
        exit::warn(&fault.to_string());
        Exit::failure(format!("Error: failed to rename container named {old}"))
    })
}

pub(super) fn port(inv: &Invocation) -> Outcome {
    let name = &inv.operands[0];
    let container = inv.client.get(&path(name, "/json"))?;
    let ports = container.entries("NetworkSettings.Ports");
    let address = |frontend: &crate::cli::json::Value| {
        join_host_port(frontend.text("HostIp"), frontend.text("HostPort"))
    };
    let mut lines = Vec::new();
    match inv.operands.get(1) {
        Some(wanted) => {
            let (number, protocol) = wanted.split_once('/').unwrap_or((wanted, "tcp"));
            if number.parse::<u16>().is_err() {
                return Err(Exit::failure(format!(
                    "Error: invalid port '{number}': invalid syntax"
                )));
            }
            let key = format!("{number}/{protocol}");
            let frontends = ports
                .iter()
                .find(|(k, _)| *k == key)
                .map_or(&[][..], |(_, v)| v.elements());
            if frontends.is_empty() {
                return Err(Exit::failure(format!(
                    "Error: No public port '{wanted}' published for {name}"
                )));
            }
            lines.extend(frontends.iter().map(address));
        }
        None => {
            for (from, frontends) in ports {
                lines.extend(
                    frontends
                        .elements()
                        .iter()
                        .map(|f| format!("{from} -> {}", address(f))),
                );
            }
        }
    }
    lines.sort_by_key(|line| natural_key(line));
    if lines.is_empty() {
        Ok(())
    } else {
        exit::print_line(&lines.join("\n"))
    }
}

pub(super) const TOP_OPERANDS: &str = "CONTAINER [ps OPTIONS]";

/// Runs `top` on a container, or shows node loads if none is given. When invoked as `docker`, a
/// container is required.
pub(super) fn top_or_nodes(inv: &Invocation) -> Outcome {
    match (inv.operands.is_empty(), inv.program.as_str()) {
        (false, _) => top(inv),
        (true, "docker") => {
            let complaint = "requires at least 1 argument";
            let (program, path) = (&inv.program, &inv.path);
            Err(help::arity_error(program, path, TOP_OPERANDS, complaint))
        }
        (true, _) => node::loads(inv),
    }
}

pub(super) fn top(inv: &Invocation) -> Outcome {
    let query = Query::new()
        .some("ps_args", &inv.operands[1..].join(" "))
        .on("/top");
    let answer = inv.client.get(&path(&inv.operands[0], &query))?;
    let mut text = answer.strings("Titles").join("\t") + "\n";
    for process in answer.list("Processes") {
        text += &process
            .elements()
            .iter()
            .map(|v| v.str())
            .collect::<Vec<_>>()
            .join("\t");
        text.push('\n');
    }
    exit::print(&table::align(&text, 20, 3))
}

pub(super) fn diff(inv: &Invocation) -> Outcome {
    let answer = inv.client.get(&path(&inv.operands[0], "/changes"))?;
    for change in answer.elements() {
        let kind = match change.int("Kind") {
            0 => 'C',
            1 => 'A',
            _ => 'D',
        };
        exit::print_line(&format!("{kind} {}", change.text("Path")))?;
    }
    Ok(())
}

pub(super) fn commit(inv: &Invocation) -> Outcome {
    let flags = &inv.flags;
    let query = Query::new()
        .with("container", &inv.operands[0])
        .some("repo", inv.operands.get(1).map_or("", String::as_str))
        .some("author", flags.str("author"))
        .some("comment", flags.str("message"))
        .with("pause", flags.bool_or("pause", true).to_string());
    let query = flags
        .list("change")
        .iter()
        .fold(query, |query, change| query.with("changes", change));
    let made = inv.client.post(&query.on("/commit"), None)?;
    exit::print_line(made.text("Id"))
}

pub(super) fn export(inv: &Invocation) -> Outcome {
    let output = inv.flags.str("output");
    if output.is_empty() && rustix::termios::isatty(io::stdout()) {
        return Err(Exit::failure(
            "cowardly refusing to save to a terminal. Use the -o flag or redirect",
        ));
    }
    let mut response = inv.client.request(
        Method::GET,
        &path(&inv.operands[0], "/export"),
        Upload::Nothing,
    )?;
    write_to(&mut response, output)
}

pub(super) fn prune(inv: &Invocation) -> Outcome {
    const WARNING: &str =
        "WARNING! This will remove all stopped containers.\nAre you sure you want to continue?";
    prompt::confirm(inv.flags.bool("force"), WARNING)?;
    let (text, bytes) = prune_stopped(inv, &Filters::parse(inv.flags.list("filter"))?)?;
    if !text.is_empty() {
        exit::print_line(&text)?;
    }
    exit::print_line(&format!(
        "Total reclaimed space: {}",
        units::human_size(bytes)
    ))
}

/// Removes stopped containers. Returns the report text and the reclaimed bytes.
pub(in crate::cli) fn prune_stopped(inv: &Invocation, filters: &Filters) -> Outcome<(String, f64)> {
    let answer = inv
        .client
        .post(&Query::new().filters(filters).on("/containers/prune"), None)?;
    let gone = answer.strings("ContainersDeleted");
    if gone.is_empty() {
        return Ok((String::new(), 0.0));
    }
    Ok((
        format!("Deleted Containers:\n{}\n", gone.join("\n")),
        answer.float("SpaceReclaimed"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_sort_by_value() {
        let mut lines = vec!["8080/tcp -> a", "80/tcp -> b", "443/udp -> c"];
        lines.sort_by_key(|l| natural_key(l));
        assert_eq!(lines, ["80/tcp -> b", "443/udp -> c", "8080/tcp -> a"]);
    }
}
