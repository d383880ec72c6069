//! A new fleet's admin key, and `fleet status`, which finds the fleet with it.

use crate::args::command::Invocation;
use crate::client::host::Host;
use crate::client::{Client, fleets};
use crate::commands::service;
use crate::output::exit::{self, CliResult};
use crate::output::table;
use skep_control::model::access_key::check_name;
use skep_remote::KeyFile;
use skep_types::condition::{CONDITIONS_PATH, Conditions};
use skep_types::node::{GossipStatus, Node};
use skep_types::service::Service;
use std::io;
use std::path::Path;
use std::time::Duration;

pub(crate) const ADMIN_FILE: &str = "admin.access";
const WAIT_DEFAULT: Duration = Duration::from_secs(10);

/// A fleet is named after its directory.
fn fleet_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_default();
    let name = dir.file_name().and_then(|name| name.to_str());
    name.filter(|it| check_name(it).is_ok())
        .unwrap_or("fleet")
        .to_owned()
}

/// Writes the admin key into `dir`. Returns the lines for the founder's `[swarm]` table.
pub(crate) fn write_admin_key(dir: &Path, ca_certificate: &str) -> io::Result<String> {
    let key = KeyFile::generate(&fleet_name(dir), ca_certificate)?;
    fleets::write_new(&dir.join(ADMIN_FILE), &key.to_text()?)?;
    Ok(format!(
        "# The digest of the public half of {ADMIN_FILE}, the swarm's first access key.\n\
         admin-key = \"{}\"\n",
        key.id()?
    ))
}

pub(crate) fn next_steps(dir: &Path) -> String {
    let [key, founder, member] = [ADMIN_FILE, "founder", "member"].map(|it| quoted(&dir.join(it)));
    format!(
        "{key} is your key to the fleet: back it up, and put it on no card.

Next, make the two images, flash them, and switch the boards on:
  skep card --from OS.img.xz --provision {founder} -o founder.img
  skep card --from OS.img.xz --provision {member} -o member.img
Then find the fleet, and run it from this computer:
  skep fleet status --wait 5m {}
  skep access import {key}
  skep -H skep://{} ui",
        quoted(dir),
        fleet_name(dir)
    )
}

fn quoted(path: &Path) -> String {
    match path.display().to_string() {
        text if text.contains(' ') => format!("\"{text}\""),
        text => text,
    }
}

pub(super) fn status(inv: &Invocation) -> CliResult {
    let dir = Path::new(&inv.operands[0]);
    let path = if dir.is_dir() {
        dir.join(ADMIN_FILE)
    } else {
        dir.to_owned()
    };
    if !path.exists() {
        return Err(format!(
            "{} does not exist: name the directory that `skep fleet init` wrote. If skep 0.2.0 \
             wrote it, run `skep access create admin --role admin` on an upgraded manager, and \
             copy {ADMIN_FILE} into it",
            path.display()
        )
        .into());
    }
    let wait = match inv.flags.duration("wait") {
        None => WAIT_DEFAULT,
        Some(nanos @ 1..) => Duration::from_nanos(nanos.unsigned_abs()),
        Some(_) => return Err("--wait must be positive, such as 5m".to_owned().into()),
    };
    let session = fleets::use_key(super::keys::read(inv, &path)?);
    exit::warn(&format!(
        "Waiting up to {wait:?} for a manager to answer. A first boot takes a few minutes."
    ));
    let manager = smol::block_on(session.connect(wait))?;
    exit::print_line(&format!("Connected to {manager}.\n"))?;
    let client = Client::new(Host::Fleet(fleet_name(dir)));
    let listed = print_boards(&client).and_then(|()| print_services(inv, &client));
    listed.and(print_conditions(&client))
}

fn print_boards(client: &Client) -> CliResult {
    let nodes = client.get_as::<Vec<Node>>("/nodes");
    let mut rows: Vec<String> = match &nodes {
        Ok(nodes) => nodes.iter().map(board_row).collect(),
        // Without a leader, the manager still knows whom it hears.
        Err(_) => {
            let heard: Vec<GossipStatus> = client.get_as("/skep/v1/nodes")?;
            let state = |is_up| if is_up { "up" } else { "down" };
            let row = |it: &GossipStatus| format!("{}\t-\t-\t{}\n", it.hostname, state(it.up));
            heard.iter().map(row).collect()
        }
    };
    rows.sort();
    let text = format!("BOARD\tADDRESS\tROLE\tSTATE\n{}", rows.concat());
    exit::print(&table::align(&text, 0, 3))?;
    Ok(nodes.map(drop)?)
}

fn board_row(node: &Node) -> String {
    let role = match &node.manager_status {
        Some(manager) if manager.leader => "leader",
        _ => &node.spec.role,
    };
    let availability = match node.spec.availability.as_str() {
        "active" => String::new(),
        other => format!(" ({other})"),
    };
    let name = &node.description.hostname;
    let status = &node.status;
    format!(
        "{name}\t{}\t{role}\t{}{availability}\n",
        status.addr, status.state
    )
}

fn print_services(inv: &Invocation, client: &Client) -> CliResult {
    let services: Vec<Service> = client.get_as("/services?status=true")?;
    if services.is_empty() {
        return exit::print_line("\nNo services yet. A founder's bundles take a while to load.");
    }
    exit::print_line("")?;
    service::print(inv, services)
}

fn print_conditions(client: &Client) -> CliResult {
    let body: Conditions = client.get_as(CONDITIONS_PATH)?;
    let mut text = String::new();
    for it in &body.conditions {
        text += &format!(
            "\n{}: {}\n  {}",
            it.severity.as_str(),
            it.summary,
            it.remedy
        );
    }
    for warning in body.warnings() {
        text += &format!("\nwarning: {warning}");
    }
    // Such as a bundle that the founder could not deploy, but not the limits that its kernel lacks.
    let warnings = client.get_as::<skep_types::system::Info>("/info")?.warnings;
    for warning in warnings.iter().filter(|it| !it.ends_with(" support")) {
        text += &format!("\n{warning}");
    }
    exit::print_line(if text.is_empty() {
        "\nNo problems. A task that is still starting counts as one after a minute."
    } else {
        &text
    })
}
