//! `swarm init`, `join` and `leave`.

use super::settings::Settings;
use super::{join_token, unlock};
use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::opts;
use skep_client::routes::swarm::DEFAULT_LISTEN_ADDR;
use skep_client::{RequestError, document};
use skep_console::exit::{self, CliResult, Exit};
use skep_control::request::SwarmInit;
use skep_model::NodeRole;
use skep_templates::json::Value;
use skep_types::state::Availability;
use skep_types::swarm::JoinRequest;

pub(super) fn init(inv: &Invocation) -> CliResult {
    if inv.flags.changed("restore") {
        let body = init_body(&inv.flags)?.to_json();
        let options = opts::backup::swarm_restore(&inv.flags)?;
        let id = skep_data::restore::restore_swarm(&inv.client, &options, &body)?;
        exit::print_line(&format!(
            "Swarm restored: current node ({id}) is now its only manager.\n\nThe workers return by themselves. They may wait up to two minutes\nbefore they accept a new manager. Remove the lost managers with '{} node rm'.",
            inv.program
        ))?;
        return unlock::print_command(&inv.program, &unlock::fetch_key(&inv.client)?);
    }
    for flag in ["passphrase-file", "skip-images", "skip-volumes"] {
        if inv.flags.changed(flag) {
            return Err(Exit::failure(format!("--{flag} needs --restore")));
        }
    }
    let response = inv.client.init_swarm(&init_body(&inv.flags)?);
    let id = response.map_err(with_advertise_hint)?;
    exit::print_line(&format!(
        "Swarm initialized: current node ({id}) is now a manager.\n"
    ))?;
    join_token::print_command(&inv.client, &inv.program, &id, NodeRole::Worker)?;
    exit::print_line(&format!(
        "To add a manager to this swarm, run '{} swarm join-token manager' and follow the instructions.",
        inv.program
    ))?;
    if inv.flags.bool("autolock") {
        unlock::print_command(&inv.program, &unlock::fetch_key(&inv.client)?)
    } else {
        Ok(())
    }
}

fn init_body(flags: &Flags) -> CliResult<Value> {
    let number = |flag: &str, default: u32| match flags.int(flag) {
        None => Ok(default),
        Some(n) => u32::try_from(n).map_err(|_| format!("--{flag} is out of range: {n}")),
    };
    let pools = flags.list("default-addr-pool").iter();
    let request = SwarmInit {
        listen_addr: flags
            .get("listen-addr")
            .unwrap_or(DEFAULT_LISTEN_ADDR)
            .into(),
        advertise_addr: flags.str("advertise-addr").into(),
        data_path_addr: flags.str("data-path-addr").into(),
        data_path_port: number("data-path-port", 0)?,
        default_addr_pool: pools
            .flat_map(|list| list.split(','))
            .map(String::from)
            .collect(),
        subnet_size: number("default-addr-pool-mask-length", 24)?,
        force_new_cluster: flags.bool("force-new-cluster"),
        auto_lock_managers: flags.bool("autolock"),
        availability: availability(flags)?,
        ..SwarmInit::default()
    };
    let mut body = document::to_raw(&request)?;
    // Docker's client asks for the default pool with null, which Go tells apart from an empty list.
    if request.default_addr_pool.is_empty() {
        body.set("DefaultAddrPool", Value::Null);
    }
    Settings::from_flags(flags)?.apply(body.at_mut("Spec"), "")?;
    Ok(body)
}

/// Suggests `--advertise-addr` if the daemon could not choose an address.
///
/// The API gives these errors no status or code of their own, so only their text identifies them.
/// Docker's client matches the same two phrases.
fn with_advertise_hint(error: RequestError) -> Exit {
    const PHRASES: [&str; 2] = [
        "could not choose an IP address to advertise",
        "could not find the system's IP address",
    ];
    if PHRASES.iter().any(|text| error.message.contains(text)) {
        Exit::failure(format!("{error} - specify one with --advertise-addr"))
    } else {
        error.into()
    }
}

pub(super) fn join(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let request = JoinRequest {
        listen_addr: flags
            .get("listen-addr")
            .unwrap_or(DEFAULT_LISTEN_ADDR)
            .into(),
        advertise_addr: flags.str("advertise-addr").into(),
        data_path_addr: flags.str("data-path-addr").into(),
        remote_addrs: vec![inv.operands[0].clone()],
        join_token: flags.str("token").into(),
        availability: availability(flags)?,
    };
    inv.client.join_swarm(&request)?;
    let info = inv.client.info()?;
    let role = if info.swarm.control_available {
        "manager"
    } else {
        "worker"
    };
    exit::print_line(&format!("This node joined a swarm as a {role}."))
}

fn availability(flags: &Flags) -> CliResult<String> {
    let Some(given) = flags.get("availability") else {
        return Ok(String::new());
    };
    let lower = given.to_lowercase();
    match Availability::from(lower.as_str()) {
        Availability::Active | Availability::Pause | Availability::Drain => Ok(lower),
        _ => Err(Exit::failure(format!(
            "invalid availability {given:?}, only active, pause and drain are supported"
        ))),
    }
}

pub(super) fn leave(inv: &Invocation) -> CliResult {
    inv.client.leave_swarm(inv.flags.bool("force"))?;
    crate::node_volumes::warn_of_leaving(&inv.client);
    exit::print_line("Node left the swarm.")
}
