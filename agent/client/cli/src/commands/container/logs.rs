//! `logs`: prints a container's output.

use std::io;

use hyper::Method;

use super::target::{inspect, path};
use crate::args::command::Invocation;
use crate::client::{Query, RequestBody};
use crate::output::exit::CliResult;
use crate::output::stdcopy;
use crate::output::time::Timestamp;

pub(super) const FLAGS: &str = "\
. details bool Show extra details provided by the log options
f follow bool Follow log output
. since string Show logs since a timestamp (2013-01-02T13:23:37Z) or a relative time (42m)
n tail string Show that many lines from the end
t timestamps bool Show when each line was written
. until string Show logs before a timestamp or a relative time";

/// Builds the query shared by container and service logs.
pub(crate) fn query(inv: &Invocation, details: bool) -> CliResult<Query> {
    let flags = &inv.flags;
    let timestamp = |name: &str| {
        Timestamp::api_parameter(flags.str(name))
            .map_err(|e| format!("invalid value for {name:?}: {e}"))
    };
    let query = Query::new()
        .with("stdout", "1")
        .with("stderr", "1")
        .flag("follow", flags.bool("follow"))
        .flag("timestamps", flags.bool("timestamps"))
        .flag("details", details)
        .with_nonempty("since", &timestamp("since")?)
        .with_nonempty("until", &timestamp("until")?)
        .with("tail", flags.get("tail").unwrap_or("all"));
    Ok(query)
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let container = inspect(&inv.client, &inv.operands[0])?;
    let url = query(inv, inv.flags.bool("details"))?.append_to(&path(&container.id, "/logs"));
    let mut response = inv.client.request(Method::GET, &url, RequestBody::Empty)?;
    let mut out = io::stdout().lock();
    let mut err = io::stderr().lock();
    if container.config.settings.tty {
        stdcopy::copy(&mut response, &mut out)?;
    } else {
        stdcopy::demultiplex(&mut response, &mut out, &mut err)?;
    }
    Ok(())
}
