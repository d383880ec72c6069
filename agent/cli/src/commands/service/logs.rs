//! `service logs`: prints the lines of many tasks, each prefixed with its task and node.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use hyper::Method;

use super::target::path;
use crate::args::command::Invocation;
use crate::client::{RequestBody, Response, percent_encode, stdcopy};
use crate::commands::container::logs_query;
use crate::commands::task::NameResolver;
use crate::output::exit::{CliResult, Exit};
use crate::output::format::short_id;

pub(super) const FLAGS: &str = "\
. details bool Show what the log options add to lines
f follow bool Go on as more is written
. no-resolve bool Show ids, not names
. no-task-ids bool Leave task ids out
. no-trunc bool Do not shorten
. raw bool Lines as they were written
. since string Begin at a time (2013-01-02T13:23:37Z) or so long ago (42m)
n tail string Show that many lines from the end
t timestamps bool Show when each line was written";

/// Maximum length of a labelled log line. Longer lines arrive in fragments.
const LINE_BYTES_MAX: usize = 1024 * 1024;

pub(super) fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let name = &inv.operands[0];
    let (tty, width, logs) = match inv.client.get(&path(name, "")) {
        Ok(service) => {
            let replicas = service.int("Spec.Mode.Replicated.Replicas");
            let width = if service.at("Spec.Mode.Replicated").is_null() {
                1
            } else {
                digits(replicas)
            };
            (
                service.bool("Spec.TaskTemplate.ContainerSpec.TTY"),
                width,
                path(name, "/logs"),
            )
        }
        Err(error) if error.is_not_found() => {
            let task = inv
                .client
                .get(&format!("/tasks/{}", percent_encode(name)))
                .map_err(|error| match error.is_not_found() {
                    true => Exit::failure(format!("no such task or service: {name}")),
                    false => error.into(),
                })?;
            let tty = task.bool("Spec.ContainerSpec.TTY");
            (
                tty,
                digits(task.int("Slot")),
                format!("/tasks/{}/logs", percent_encode(name)),
            )
        }
        Err(error) => return Err(error.into()),
    };
    let raw = flags.bool("raw");
    if tty && !raw {
        return Err(Exit::failure("tty service logs only supported with --raw"));
    }
    // The details identify each line's task.
    let query = logs_query(inv, flags.bool("details") || !raw)?;
    let mut response =
        inv.client
            .request(Method::GET, &query.append_to(&logs), RequestBody::Empty)?;
    let (mut out, mut err) = (io::stdout().lock(), io::stderr().lock());
    match (tty, raw) {
        (true, _) => stdcopy::copy(&mut response, &mut out)?,
        (false, true) => stdcopy::demultiplex(&mut response, &mut out, &mut err)?,
        (false, false) => copy_labelled(inv, &mut response, width, &mut out, &mut err)?,
    }
    Ok(())
}

fn digits(n: i64) -> usize {
    n.to_string().len()
}

/// Copies log lines, prefixing each with its task's name.
fn copy_labelled(
    inv: &Invocation,
    response: &mut Response,
    width: usize,
    out: &mut impl Write,
    err: &mut impl Write,
) -> CliResult {
    let mut labels = LineLabeler {
        inv,
        names: NameResolver::new(inv, !inv.flags.bool("no-resolve")),
        width,
        cache: BTreeMap::new(),
    };
    while let Some(frame) = stdcopy::next_frame(response)? {
        let mut line = Vec::new();
        response
            .by_ref()
            .take(frame.length.min(LINE_BYTES_MAX) as u64)
            .read_to_end(&mut line)?;
        if frame.stream == 3 {
            let text = String::from_utf8_lossy(&line).trim_end().to_owned();
            return Err(Exit::failure(format!(
                "error from daemon in stream: {text}"
            )));
        }
        let labelled = labels.label_line(&line)?;
        if frame.stream == 2 {
            err.write_all(&labelled)?;
            err.flush()?;
        } else {
            out.write_all(&labelled)?;
            out.flush()?;
        }
    }
    Ok(())
}

struct LineLabeler<'i> {
    inv: &'i Invocation,
    names: NameResolver<'i>,
    width: usize,
    cache: BTreeMap<(String, String, String), String>,
}

impl LineLabeler<'_> {
    /// Rewrites `[TIME ]DETAILS TEXT` as `[TIME ]NAME    | [DETAILS ]TEXT`.
    fn label_line(&mut self, line: &[u8]) -> CliResult<Vec<u8>> {
        let timestamps = self.inv.flags.bool("timestamps");
        let mut parts = line.splitn(if timestamps { 3 } else { 2 }, |b| *b == b' ');
        let time = if timestamps { parts.next() } else { None };
        let (Some(details), Some(text)) = (parts.next(), parts.next()) else {
            let line = String::from_utf8_lossy(line);
            return Err(Exit::failure(format!(
                "invalid context in log message: {line}"
            )));
        };
        let mut details = parse_details(&String::from_utf8_lossy(details));
        let mut take = |key: &str, what: &str| {
            let value = details.remove(&format!("com.docker.swarm.{key}"));
            value.ok_or_else(|| {
                Exit::failure(format!(
                    "missing {what} id in details: {}",
                    String::from_utf8_lossy(line)
                ))
            })
        };
        let key = (
            take("node.id", "node")?,
            take("service.id", "service")?,
            take("task.id", "task")?,
        );
        let mut out = Vec::with_capacity(line.len() + 64);
        if let Some(time) = time {
            out.extend_from_slice(time);
            out.push(b' ');
        }
        out.extend_from_slice(self.label(key)?.as_bytes());
        out.extend_from_slice(b"    | ");
        if self.inv.flags.bool("details") {
            let pairs: Vec<String> = details.iter().map(|(k, v)| format!("{k}={v}")).collect();
            out.extend_from_slice(pairs.join(",").as_bytes());
            out.push(b' ');
        }
        out.extend_from_slice(text);
        Ok(out)
    }

    fn label(&mut self, key: (String, String, String)) -> CliResult<String> {
        if let Some(label) = self.cache.get(&key) {
            return Ok(label.clone());
        }
        let (node, service, task) = &key;
        let flags = &self.inv.flags;
        let task_json = self
            .inv
            .client
            .get(&format!("/tasks/{}", percent_encode(task)))?;
        let slot = task_json.int("Slot");
        let mut label = format!("{}.{slot}", self.names.service(service));
        if !flags.bool("no-task-ids") {
            let id = task_json.text("ID");
            label += &format!(
                ".{}",
                if flags.bool("no-trunc") {
                    id.to_owned()
                } else {
                    short_id(id)
                }
            );
        }
        label += &format!("@{}", self.names.node(node));
        label += &" ".repeat(self.width.saturating_sub(digits(slot)));
        self.cache.insert(key, label.clone());
        Ok(label)
    }
}

/// Parses `k=v,k=v` with percent-encoded keys and values.
fn parse_details(text: &str) -> BTreeMap<String, String> {
    text.split(',')
        .filter_map(|pair| pair.split_once('='))
        .map(|(k, v)| (unescape(k), unescape(v)))
        .collect()
}

fn unescape(text: &str) -> String {
    skep_units::percent_decode(&text.replace('+', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_are_unescaped() {
        let details = parse_details("com.docker.swarm.node.id=a,x%2Cy=1%203");
        assert_eq!(details["com.docker.swarm.node.id"], "a");
        assert_eq!(details["x,y"], "1 3");
    }
}
