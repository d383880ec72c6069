//! `swarm join-token`: shows, rotates and limits a join token.

use crate::args::command::Invocation;
use skep_client::Client;
use skep_client::host::Host;
use skep_client::routes::swarm::Rotation;
use skep_console::exit::{self, CliResult, Exit};
use skep_control::request::{JOIN_RESTART_LABEL, JoinLabels};
use skep_model::WORKER_ACCESS_REMEDY;
use skep_model::{Labels, NodeRole, SECOND};
use skep_templates::json::Value;
use skep_types::node::{ManagerStatus, role_name};
use skep_types::swarm::{JoinAllowance, Swarm};

pub(super) const LIMIT_FLAGS: &str = "\
. expires string Admit nodes for this long from now on, such as 48h (DURATION|never)
. uses string Admit this many nodes from now on (N|unlimited)";

struct Options<'a> {
    role: NodeRole,
    rotates: bool,
    expires: Option<&'a str>,
    uses: Option<&'a str>,
}

pub(super) fn run(inv: &Invocation) -> CliResult {
    let name = inv.operands[0].as_str();
    let role = [NodeRole::Worker, NodeRole::Manager]
        .into_iter()
        .find(|role| role_name(*role) == name)
        .ok_or_else(|| format!("unknown role {name}"))?;
    let options = Options {
        role,
        rotates: inv.flags.bool("rotate"),
        expires: inv.flags.get("expires"),
        uses: inv.flags.get("uses"),
    };
    let swarm = change_token(&inv.client, &options)?;
    if inv.flags.bool("quiet") {
        return exit::print_line(&join_token_of(swarm, role));
    }
    if options.rotates {
        exit::print_line(&format!("Successfully rotated {name} join token.\n"))?;
    }
    let node_id = inv.client.info()?.swarm.node_id;
    print_command(&inv.client, &inv.program, &node_id, role)?;
    print_limits(&inv.client, role, &swarm.spec.labels)
}

/// Makes the changes of `options`, if there are any, and returns the swarm as it is then.
fn change_token(client: &Client, options: &Options<'_>) -> CliResult<Swarm> {
    let mut swarm = client.inspect_swarm_document()?;
    if swarm.typed.join_tokens.is_none() {
        return Err(Exit::failure(match client.host() {
            Host::Fleet(_) => {
                "this key may not see join tokens: use a key with the role admin".to_owned()
            }
            _ => format!(
                "this worker may not see join tokens: use a manager, or {WORKER_ACCESS_REMEDY}"
            ),
        }));
    }
    let has_new_limits = apply_limits(client, options, swarm.raw.at_mut("Spec"))?;
    if !has_new_limits && !options.rotates {
        return Ok(swarm.typed);
    }
    let rotation = options.rotates.then_some(Rotation::JoinToken(options.role));
    client.update_swarm(&swarm, rotation)?;
    Ok(client.inspect_swarm()?)
}

/// Puts the limits of `options` into a swarm's `spec`. Returns false if there are none.
fn apply_limits(client: &Client, options: &Options<'_>, spec: &mut Value) -> CliResult<bool> {
    let role = options.role;
    let names = JoinLabels::of(role);
    let mut restarted = Vec::new();
    for (limit, name) in [
        (options.expires, names.expires_after),
        (options.uses, names.uses),
    ] {
        if let Some(value) = limit {
            spec.at_mut("Labels").set(name, value);
            restarted.push(name);
        }
    }
    if restarted.is_empty() {
        return Ok(false);
    }
    // Docker's daemon lacks this route. It would store the labels, and admit everyone.
    client.join_allowance(role)?;
    spec.at_mut("Labels")
        .set(JOIN_RESTART_LABEL, restarted.join(" "));
    Ok(true)
}

/// Prints what is left of the token's limits, if the swarm's `labels` set any.
fn print_limits(client: &Client, role: NodeRole, labels: &Labels) -> CliResult {
    let names = JoinLabels::of(role);
    if !labels.contains_key(names.uses) && !labels.contains_key(names.expires_after) {
        return Ok(());
    }
    exit::print_line(&describe(client.join_allowance(role)?))
}

fn describe(left: JoinAllowance) -> String {
    let nodes = match left.uses {
        _ if left.seconds == Some(0) => return "This token has expired.".to_owned(),
        Some(0) => return "This token is used up.".to_owned(),
        Some(1) => "1 more node".to_owned(),
        Some(count) => format!("{count} more nodes"),
        None => "nodes".to_owned(),
    };
    match left.seconds.and_then(|seconds| i64::try_from(seconds).ok()) {
        Some(seconds) => {
            let time = skep_units::duration(seconds.saturating_mul(SECOND));
            format!("This token admits {nodes} for another {time}.")
        }
        None => format!("This token admits {nodes}."),
    }
}

fn join_token_of(swarm: Swarm, role: NodeRole) -> String {
    let tokens = swarm.join_tokens.unwrap_or_default();
    match role {
        NodeRole::Worker => tokens.worker,
        NodeRole::Manager => tokens.manager,
    }
}

pub(super) fn print_command(
    client: &Client,
    program: &str,
    node_id: &str,
    role: NodeRole,
) -> CliResult {
    let node = client.inspect_node(node_id)?;
    let token = join_token_of(client.inspect_swarm()?, role);
    // On a worker, print the leader's address as the one to join.
    let manager = match node.manager_status {
        Some(status) => status,
        None => fetch_leader(client)?,
    };
    exit::print_line(&format!(
        "To add a {} to this swarm, run the following command:\n\n    {} swarm join --token {token} {}\n",
        role_name(role),
        program,
        manager.addr
    ))
}

fn fetch_leader(client: &Client) -> CliResult<ManagerStatus> {
    let nodes = client.nodes()?;
    let mut managers = nodes.into_iter().filter_map(|node| node.manager_status);
    let leader = managers.find(|manager| manager.leader);
    leader.ok_or_else(|| Exit::failure("the swarm does not have a leader"))
}
