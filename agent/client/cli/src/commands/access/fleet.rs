//! `fleet status`, which finds a fleet with its admin key.

use crate::args::command::Invocation;
use crate::health::screen;
use crate::opts::wait::wait_time;
use skep_client::filters::Filters;
use skep_client::host::Host;
use skep_client::{Client, fleets};
use skep_console::exit::{self, CliResult};
use skep_project::fleet::{ADMIN_FILE, fleet_name};
use std::path::Path;

pub(super) fn status(inv: &Invocation) -> CliResult {
    let dir = Path::new(&inv.operands[0]);
    let path = if dir.is_dir() {
        dir.join(ADMIN_FILE)
    } else {
        dir.to_owned()
    };
    // A colleague has the imported key, and no directory.
    let imported = fleets::key_path(&inv.operands[0]).ok();
    let imported = imported.filter(|imported| !path.exists() && imported.exists());
    let path = imported.unwrap_or(path);
    if !path.exists() {
        return Err(format!(
            "{} does not exist: name an imported fleet, or the directory that `skep fleet init` wrote",
            path.display()
        )
        .into());
    }
    let session = fleets::use_key(super::keys::read(&path, inv.flags.list("address"))?);
    let manager = screen::wait_for_manager(session, wait_time(&inv.flags)?)?;
    exit::print_line(&format!(
        "Connected to {manager}.
"
    ))?;
    let client = Client::new(Host::Fleet(fleet_name(dir))).following_clock();
    let nodes = screen::print_boards(&client, usize::MAX);
    let listed = nodes.and_then(|nodes| print_services(&client).map(|()| nodes));
    let trouble = screen::print_trouble(&client, listed.as_deref().unwrap_or_default(), usize::MAX);
    listed.and(trouble)
}

fn print_services(client: &Client) -> CliResult {
    let services = client.services_with_status(&Filters::none())?;
    if services.is_empty() {
        return exit::print_line("\nNo services yet. A founder's bundles take a while to load.");
    }
    exit::print_line("")?;
    crate::render::services::print(services, "", false)
}
