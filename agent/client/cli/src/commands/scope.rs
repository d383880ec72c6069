//! Classifies commands by their scope: the swarm, one node, or objects that may be on any node.
//!
//! Invariant: `skep://FLEET` reaches an arbitrary manager, so a command that acts on one node and was
//! given none names that node first. No such command ever covers the fleet.

use crate::args::command::{Command, Invocation};
use crate::args::flags::{self, Flags};
use crate::args::global::{DockerSettings, HostSources};
use skep_console::exit::{CliResult, Exit};
use skep_types::routing::{OBJECTS, SERVICES};

/// The commands that act on the node that answers, by their first names.
const ON_ONE_NODE: [&str; 22] = [
    "container create",
    "container ls",
    "container prune",
    "container run",
    "image history",
    "image import",
    "image inspect",
    "image load",
    "image ls",
    "image prune",
    "image pull",
    "image push",
    "image rm",
    "image save",
    "image tag",
    "network prune",
    "swarm init",
    "swarm leave",
    "system df",
    "system prune",
    "volume create",
    "volume prune",
];
/// The commands that hand on a whole connection, or make no request.
const WITHOUT_NODE: [&str; 5] = ["backup restore", "proxy", "system dial-stdio", "ui", "use"];
/// The commands that must work whatever `skep use` has stored. A bundle's images come from Docker,
/// and not from the fleet that it is for.
const WITHOUT_REMEMBERED: [&str; 7] = [
    "backup extract",
    "backup ls",
    "backup verify",
    "bundle create",
    "card",
    "completion",
    "use",
];
/// The commands about a swarm that no Docker daemon can serve, and the groups of only such commands.
const OWN_COMMANDS: [&str; 15] = [
    "fleet takeover",
    "service accept-data",
    "backup create",
    "backup restore",
    "backup schedule",
    "down",
    "sites fingerprint",
    "sites join",
    "sites leave",
    "stack history",
    "stack rollback",
    "status",
    "swarm backup",
    "swarm upgrade",
    "up",
];
/// The flags that name a file which their command reads.
const INPUT_FLAGS: [&str; 6] = [
    "base",
    "compose-file",
    "env-file",
    "file",
    "passphrase-file",
    "sign",
];
const OWN_GROUPS: [&str; 2] = ["alert", "compose"];
/// The commands that ignore Docker's settings, and so work whatever those name.
const WITHOUT_DAEMON: [&str; 8] = [
    "access recover",
    "backup extract",
    "backup ls",
    "backup verify",
    "compose config",
    "compose version",
    "fleet init",
    "use",
];

fn is_among(command: &Command, names: &[&str]) -> bool {
    command.names.iter().any(|name| names.contains(name))
}

pub(crate) fn host_sources(command: &Command) -> HostSources {
    // All but three of the `sites` commands work on a directory alone.
    let is_about_directory = command.names[0].starts_with("sites ")
        && !is_among(command, &["sites fingerprint", "sites join", "sites leave"]);
    let (group, _) = command.names[0].split_once(' ').unwrap_or_default();
    let dockers = if is_about_directory || is_among(command, &WITHOUT_DAEMON) {
        DockerSettings::Ignored
    } else if OWN_GROUPS.contains(&group) || is_among(command, &OWN_COMMANDS) {
        DockerSettings::IfSkep
    } else {
        DockerSettings::Daemon
    };
    HostSources {
        dockers,
        remembered: !is_among(command, &WITHOUT_REMEMBERED) && !is_about_directory,
    }
}

/// Returns the node to which the command's requests go. A command with a `--node` of its own gets
/// the name there instead, and sends it with its request.
pub(crate) fn chosen_node(
    command: &Command,
    global: &Flags,
    own: &mut Flags,
) -> CliResult<Option<String>> {
    let given = [global.list("node"), own.list("node")].concat();
    let Some(node) = given.first() else {
        return Ok(None);
    };
    if given.iter().any(|other| other != node) {
        return Err(Exit::failure("Specify only one --node"));
    }
    // An unset variable in a script must not select whichever manager answers.
    if node.is_empty() {
        return Err(Exit::failure(
            "--node is empty: `skep status` lists the boards",
        ));
    }
    if flags::table(command.flags)
        .iter()
        .any(|flag| flag.long == "node")
    {
        own.set("node", node.clone());
        return Ok(None);
    }
    if is_among(command, &WITHOUT_NODE) || command.names[0].starts_with("compose ") {
        return Err(format!(
            "{} is not about one node: leave out --node",
            command.names[0]
        )
        .into());
    }
    Ok(Some(node.clone()))
}

/// Returns how far the names among the command's operands are looked for.
pub(crate) fn resolution(command: &Command) -> Option<&'static str> {
    if command.operands.contains("CONTAINER") {
        Some(SERVICES)
    } else {
        // For `inspect`, a service's name means the service.
        is_among(command, &["inspect", "volume inspect", "volume rm"]).then_some(OBJECTS)
    }
}

/// Refuses an output that is one of the command's inputs, which may be the only copy of a key.
fn check_output(inv: &Invocation) -> CliResult {
    let output = inv.flags.str("output");
    let is_output =
        |input: &String| skep_console::sys::is_same_file(input.as_ref(), output.as_ref());
    if std::path::Path::new(output).is_file() && is_output(&"/dev/stdin".to_owned()) {
        return Err(format!(
            "the output would replace {output}, which is standard input: give -o another name"
        )
        .into());
    }
    match INPUT_FLAGS
        .iter()
        .find(|flag| inv.flags.list(flag).iter().any(is_output))
    {
        Some(flag) => Err(format!(
            "the output would replace {output}, which --{flag} names: give -o another name"
        )
        .into()),
        None => Ok(()),
    }
}

/// Does what precedes any command: it names the node, and learns that node's time.
pub(crate) fn prepare(command: &Command, inv: &Invocation) -> CliResult {
    check_output(inv)?;
    let lists_all = is_among(command, &["container stats"]) && inv.operands.is_empty();
    if lists_all || is_among(command, &ON_ONE_NODE) {
        inv.client.name_answering_node()?;
    }
    if inv.flags.changed("since") || inv.flags.changed("until") {
        // The command itself reports a node that does not answer, after any error in its flags.
        let _ = inv.client.api_version();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::ALL;

    #[test]
    fn the_tables_name_commands_and_no_prune_is_left_out() {
        for name in [
            &ON_ONE_NODE[..],
            &WITHOUT_NODE,
            &WITHOUT_REMEMBERED,
            &OWN_COMMANDS,
            &WITHOUT_DAEMON,
        ]
        .concat()
        {
            assert!(
                ALL.all().any(|command| is_among(command, &[name])),
                "{name}"
            );
        }
        for command in ALL
            .all()
            .filter(|command| command.names[0].ends_with("prune"))
        {
            let name = command.names[0];
            assert!(
                is_among(command, &ON_ONE_NODE) || name == "node prune",
                "{name}"
            );
        }
    }
}
