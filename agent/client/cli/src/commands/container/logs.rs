//! `logs`: prints a container's output.

use crate::opts;
use skep_client::Answer as _;
use skep_client::routes::logs::LogsOptions;
use std::io::{self, Write};

use skep_model::CONTAINER_NAME_LABEL;
use skep_types::container::ContainerInspect;
use skep_types::service::Service;

use crate::args::command::Invocation;
use skep_client::Client;
use skep_client::slot_logs::{self, Selection};
use skep_console::exit::CliResult;
use skep_console::stdcopy;

pub(super) const FLAGS: &str = "\
. details bool Show extra details provided by the log options
f follow bool Follow log output
. since string Show logs since a timestamp (2013-01-02T13:23:37Z) or a relative time (42m)
n tail string Show that many lines from the end
t timestamps bool Show when each line was written
. until string Show logs before a timestamp or a relative time";

pub(super) fn run(inv: &Invocation) -> CliResult {
    let name = &inv.operands[0];
    let container = inv.client.inspect_container(name)?;
    let mut options = opts::logs::options(&inv.flags)?;
    options.until = opts::logs::time(&inv.flags, "until")?;
    if inv.program != "docker"
        && !options.details
        && let Some((service, slot)) = slot_meant(&inv.client, name, &container)
    {
        let selection = Selection {
            slot: Some(slot),
            ..opts::logs::selection(&inv.flags)?
        };
        return print_slot(&inv.client, service, &selection, options.timestamps);
    }
    print_container(&inv.client, &container, &options)
}

fn print_container(
    client: &Client,
    container: &ContainerInspect,
    options: &LogsOptions,
) -> CliResult {
    let mut response = client.container_logs(&container.id, options)?;
    let mut out = io::stdout().lock();
    let mut err = io::stderr().lock();
    if container.config.settings.tty {
        stdcopy::copy(&mut response, &mut out)?;
    } else {
        stdcopy::demultiplex(&mut response, &mut out, &mut err)?;
    }
    Ok(())
}

/// Returns the service and the slot, if the operand names those and not one of the slot's tasks.
/// The slot's newest container may be one that waits for its restart, and has no log yet.
fn slot_meant(
    client: &Client,
    operand: &str,
    container: &ContainerInspect,
) -> Option<(Service, u64)> {
    let labels = &container.config.settings.labels;
    let service = labels.get("com.docker.swarm.service.name")?;
    let (slot_name, _) = container.name.trim_start_matches('/').rsplit_once('.')?;
    let (_, slot) = slot_name.rsplit_once('.')?;
    let slot = slot.parse().ok()?;
    let compose_name = labels.get(CONTAINER_NAME_LABEL).map_or("", String::as_str);
    let is_meant = [service, slot_name, compose_name].contains(&operand);
    if !is_meant {
        return None;
    }
    // A node without a leader, or a worker without access, still has the container's own log.
    let service = client.inspect_service(service).if_answered()?;
    client.check_log_sources(&service.id).if_answered()?;
    Some((service, slot))
}

fn print_slot(
    client: &Client,
    service: Service,
    selection: &Selection,
    shows_times: bool,
) -> CliResult {
    slot_logs::read(client, &[service], selection, &mut |line| {
        let out: &mut dyn Write = if line.is_stderr {
            &mut io::stderr()
        } else {
            &mut io::stdout()
        };
        if shows_times {
            write!(out, "{} ", line.time)?;
        }
        out.write_all(&line.text)?;
        Ok(out.flush()?)
    })
}
