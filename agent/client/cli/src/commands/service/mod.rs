//! The `service` commands and their shared code.
//!
//! `create` and `update` convert flags to a spec: `flags` defines them, `spec` sets the scalar
//! fields, `update_lists` the list fields, and `devices` the settings that Docker's API has no
//! field for. [`skep_deploy::service`] turns the result into a request body, and waits for the
//! service to converge.

mod create;
mod devices;
mod flags;
mod logs;
mod options;
mod pretty;
mod ps;
mod spec;
mod update;
mod update_lists;

use crate::args::command::{Arity, Command, Invocation};
use crate::render;
use crate::render::inspect;
use skep_client::filters::Filters;
use skep_console::exit::{self, CliResult, Exit};

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["service create"],
        "[OPTIONS] IMAGE [COMMAND] [ARG...]",
        "Create a service",
        Arity::AtLeast(1),
        &[flags::SHARED, flags::CREATE],
        create::run,
    )
    .flags_first(),
    Command::new(
        &["service update"],
        "[OPTIONS] SERVICE",
        "Update a service",
        Arity::Exactly(1),
        &[flags::SHARED, flags::UPDATE],
        update::run,
    ),
    Command::new(
        &["service scale"],
        "SERVICE=REPLICAS [SERVICE=REPLICAS...]",
        "Scale services to a number of replicas",
        Arity::AtLeast(1),
        &["d detach bool Do not wait for the services to converge"],
        update::scale,
    ),
    Command::new(
        &["service rollback"],
        "[OPTIONS] SERVICE",
        "Revert a service to its previous specification",
        Arity::Exactly(1),
        &[
            "d detach bool Do not wait for the service to converge\nq quiet bool Suppress progress output",
        ],
        update::rollback,
    ),
    Command::new(
        &["service accept-data"],
        "[OPTIONS] SERVICE",
        "Let a service start on the data that is there now, or empty",
        Arity::Exactly(1),
        &["d detach bool Do not wait for the service to converge"],
        update::accept_data,
    ),
    Command::new(
        &["service ls", "service list"],
        "[OPTIONS]",
        "List services",
        Arity::Exactly(0),
        &[render::services::FLAGS],
        list,
    ),
    Command::new(
        &["service ps"],
        "[OPTIONS] SERVICE [SERVICE...]",
        "List the tasks of services",
        Arity::AtLeast(1),
        &[render::tasks::FLAGS],
        ps::run,
    ),
    Command::new(
        &["service inspect"],
        "[OPTIONS] SERVICE [SERVICE...]",
        "Display detailed information on services",
        Arity::AtLeast(1),
        &[
            inspect::FLAGS,
            ". pretty bool Print in a human-readable format",
        ],
        pretty::run,
    ),
    Command::new(
        &["service logs"],
        "[OPTIONS] SERVICE|TASK",
        "Show the logs of a service or task",
        Arity::Exactly(1),
        &[logs::FLAGS],
        logs::run,
    ),
    Command::new(
        &["service rm", "service remove"],
        "SERVICE [SERVICE...]",
        "Remove services",
        Arity::AtLeast(1),
        &[],
        remove,
    ),
];

fn remove(inv: &Invocation) -> CliResult {
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv.client.remove_service(name) {
            Ok(()) => exit::print_line(name)?,
            Err(error) => failures.push(error.to_string()),
        }
    }
    Exit::from_failures(failures)
}

fn list(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let filters = Filters::parse(flags.list("filter"))?;
    let services = inv.client.services_with_status(&filters)?;
    render::services::print(services, flags.str("format"), flags.bool("quiet"))
}
