//! The list of all CLI commands and command groups.

mod access;
mod alert;
mod backup;
mod backup_file;
mod backup_images;
mod backup_stream;
mod board_check;
pub(crate) mod bundle;
mod card;
pub(crate) mod completion;
mod container;
mod document;
pub(crate) mod fleet;
mod image;
mod inspect;
mod join_limits;
mod login;
mod man;
mod network;
mod node;
mod node_control;
mod node_volumes;
mod secret;
mod service;
mod stack;
pub(crate) mod swarm;
pub(crate) mod system;
mod task;
mod ui;
mod upgrade;
mod volume;
mod volume_copies;
mod volume_transfer;

use crate::args::command::Command;

/// A command group, such as `service` in `service ls`.
pub(crate) struct Group {
    pub(crate) name: &'static str,
    pub(crate) about: &'static str,
    /// Whether the group's commands need a swarm.
    pub(crate) needs_swarm: bool,
}

pub(crate) const GROUPS: &[Group] = &[
    Group {
        name: "access",
        about: "Work with the keys that reach a swarm from other computers",
        needs_swarm: true,
    },
    Group {
        name: "alert",
        about: "See what is wrong with the swarm, and test its alerts",
        needs_swarm: true,
    },
    Group {
        name: "bundle",
        about: "Work with bundles: a stack and its images in one file",
        needs_swarm: false,
    },
    Group {
        name: "config",
        about: "Work with config files for swarm services",
        needs_swarm: true,
    },
    Group {
        name: "container",
        about: "Work with containers",
        needs_swarm: false,
    },
    Group {
        name: "fleet",
        about: "Prepare boards that form a swarm by themselves",
        needs_swarm: false,
    },
    Group {
        name: "image",
        about: "Work with images",
        needs_swarm: false,
    },
    Group {
        name: "network",
        about: "Work with networks",
        needs_swarm: false,
    },
    Group {
        name: "node",
        about: "Work with the swarm's nodes",
        needs_swarm: true,
    },
    Group {
        name: "secret",
        about: "Work with secrets for swarm services",
        needs_swarm: true,
    },
    Group {
        name: "service",
        about: "Work with services",
        needs_swarm: true,
    },
    Group {
        name: "stack",
        about: "Work with stacks: services that one file describes",
        needs_swarm: true,
    },
    Group {
        name: "swarm",
        about: "Work with the swarm itself",
        needs_swarm: true,
    },
    Group {
        name: "system",
        about: "Work with the node",
        needs_swarm: false,
    },
    Group {
        name: "volume",
        about: "Work with volumes",
        needs_swarm: false,
    },
];

/// The command tables of all modules.
const TABLES: &[&[Command]] = &[
    container::COMMANDS,
    image::COMMANDS,
    login::COMMANDS,
    &[card::COMMAND],
    network::COMMANDS,
    volume_transfer::COMMANDS,
    volume::COMMANDS,
    volume_copies::COMMANDS,
    system::COMMANDS,
    swarm::COMMANDS,
    alert::COMMANDS,
    &[upgrade::COMMAND],
    &[backup::COMMAND],
    service::COMMANDS,
    secret::SECRETS,
    secret::CONFIGS,
    stack::COMMANDS,
    bundle::COMMANDS,
    fleet::COMMANDS,
    access::COMMANDS,
    node::COMMANDS,
    node_control::COMMANDS,
    &[ui::COMMAND],
    &[completion::COMMAND, man::COMMAND],
];

/// Returns all commands.
pub(crate) fn all() -> impl Iterator<Item = &'static Command> {
    TABLES.iter().flat_map(|table| table.iter())
}

/// Lists the subcommands of `group` with their descriptions. An empty name lists the top-level
/// commands and groups.
pub(crate) fn subcommands(group: &str) -> impl Iterator<Item = (&'static str, &'static str)> {
    let names = all().flat_map(|command| command.names.iter().map(|name| (*name, command.about)));
    let groups = GROUPS.iter().map(|group| (group.name, group.about));
    let agent = [("agent", "Run this machine as a node")];
    names
        .chain(groups)
        .chain(agent)
        .filter_map(move |(name, about)| {
            let (first, last) = name.rsplit_once(' ').unwrap_or(("", name));
            (first == group).then_some((last, about))
        })
}

/// Finds the command that `args` starts with. Also returns the length of its name, in words.
pub(crate) fn find(args: &[String]) -> Option<(&'static Command, usize)> {
    let two = args.get(1).map(|second| format!("{} {second}", args[0]));
    let named = |name: &str| all().find(|c| c.names.contains(&name));
    two.and_then(|name| named(&name))
        .map(|c| (c, 2))
        .or_else(|| named(args.first()?).map(|c| (c, 1)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::flags;

    const KINDS: &[&str] = &[
        "bool", "string", "list", "filter", "int", "uint", "float", "bytes", "decimal", "duration",
        "map",
    ];

    #[test]
    fn commands_have_unique_names_known_groups_and_valid_flag_tables() {
        let mut names = std::collections::BTreeSet::new();
        for command in all() {
            for name in command.names {
                assert!(names.insert(*name), "{name} names two commands");
                if let Some((group, _)) = name.split_once(' ') {
                    assert!(
                        GROUPS.iter().any(|g| g.name == group),
                        "{name} is in no group"
                    );
                }
            }
            let mut longs = std::collections::BTreeSet::new();
            let mut shorts = std::collections::BTreeSet::new();
            for flag in flags::table(command.flags) {
                assert!(
                    longs.insert(flag.long),
                    "{}: --{} twice",
                    command.names[0],
                    flag.long
                );
                if let Some(short) = flag.short {
                    assert!(shorts.insert(short), "{}: -{short} twice", command.names[0]);
                }
                assert!(
                    KINDS.contains(&flag.kind) || crate::opts::KINDS.contains(&flag.kind),
                    "{}: --{} is a {}",
                    command.names[0],
                    flag.long,
                    flag.kind
                );
                assert!(
                    !flag.about.is_empty(),
                    "{}: --{} has no help text",
                    command.names[0],
                    flag.long
                );
            }
        }
    }
}

#[cfg(test)]
mod compat {
    use super::*;
    use crate::args::flags::{Flag, table};
    use crate::args::help;

    #[test]
    fn released_commands_and_flags_remain() {
        let line = |command: &str, flag: &Flag| {
            let short = flag.short.map(|short| format!(" -{short}"));
            let short = short.unwrap_or_default();
            format!("{command} --{}{short} {}", flag.long, flag.kind)
        };
        let global = table(&[help::GLOBAL_FLAGS]);
        let mut names: Vec<String> = global.iter().map(|flag| line("skep", flag)).collect();
        for command in all() {
            let flags = table(command.flags);
            for name in command.names {
                names.extend(flags.iter().map(|flag| line(name, flag)));
            }
        }
        skep_compat::names("commands", names);
    }
}
