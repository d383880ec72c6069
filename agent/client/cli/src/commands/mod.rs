//! The list of all CLI commands and command groups.

mod access;
mod alert;
mod backup;
mod backup_schedule;
mod bundle;
mod card;
pub(crate) mod completion;
pub(crate) mod compose;
mod container;
pub(crate) mod fleet;
mod image;
mod inspect;
mod login;
mod man;
pub(crate) mod name_hints;
mod network;
mod node;
mod os;
pub(crate) mod scope;
mod secret;
mod service;
mod sites;
mod stack;
mod status;
mod swarm;
pub(crate) mod system;
mod ui;
mod up;
mod use_target;
mod volume;
mod volume_copies;
mod volume_points;
mod volume_transfer;

use crate::args::command::{Command, CommandTable, Group};

pub(crate) static ALL: CommandTable = CommandTable {
    groups: GROUPS,
    modules: MODULES,
    group_flags: &[("compose", compose::FLAGS)],
};

const GROUPS: &[Group] = &[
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
        name: "backup",
        about: "Make and read backups, and restore from them",
        needs_swarm: false,
    },
    Group {
        name: "bundle",
        about: "Work with bundles: a stack and its images in one file",
        needs_swarm: false,
    },
    Group {
        name: "compose",
        about: "Run a Compose project on the fleet, with the verbs of docker compose",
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
        about: "Prepare boards that form a swarm by themselves, and take over from a dead one",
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
        name: "os",
        about: "Work with the boards' own systems: their networks and their packages",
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
        name: "sites",
        about: "Release to many swarms through the files of a static server",
        needs_swarm: false,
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

const MODULES: &[&[Command]] = &[
    container::COMMANDS,
    image::COMMANDS,
    login::COMMANDS,
    &[card::COMMAND],
    network::COMMANDS,
    volume_transfer::COMMANDS,
    volume::COMMANDS,
    volume_copies::COMMANDS,
    volume_points::COMMANDS,
    system::COMMANDS,
    &[inspect::COMMAND],
    swarm::COMMANDS,
    alert::COMMANDS,
    &[swarm::upgrade::COMMAND],
    backup::COMMANDS,
    backup_schedule::COMMANDS,
    service::COMMANDS,
    secret::SECRETS,
    secret::CONFIGS,
    compose::COMMANDS,
    up::COMMANDS,
    stack::COMMANDS,
    bundle::COMMANDS,
    fleet::COMMANDS,
    sites::COMMANDS,
    &[
        fleet::clock::COMMAND,
        fleet::takeover::COMMAND,
        status::COMMAND,
        use_target::COMMAND,
    ],
    access::COMMANDS,
    node::COMMANDS,
    node::control::COMMANDS,
    &[node::shell::COMMAND, node::poweroff::COMMAND],
    os::COMMANDS,
    &[ui::COMMAND],
    &[completion::COMMAND, man::COMMAND],
];

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::examples::EXAMPLES;
    use crate::args::flags;

    const KINDS: &[&str] = &[
        "bool", "string", "list", "filter", "int", "uint", "float", "bytes", "decimal", "duration",
        "map",
    ];

    #[test]
    fn every_example_is_a_valid_command_line() {
        for line in EXAMPLES.lines() {
            let argv = line.split(' ').skip(1).take_while(|arg| *arg != ">");
            let argv: Vec<String> = argv.map(str::to_owned).collect();
            let (command, used) = ALL.find(&argv).expect(line);
            let order = if command.flags_end_at_operand {
                flags::FlagOrder::FlagsFirst
            } else {
                flags::FlagOrder::Mixed
            };
            let table = flags::table(command.flags);
            let parsed =
                flags::parse(&table, &argv[used..], order, crate::opts::check).expect(line);
            assert_eq!(command.arity.check(parsed.operands.len()), None, "{line}");
        }
    }

    #[test]
    fn the_common_commands_fit_a_screen_and_have_examples() {
        let common = crate::args::help::OWNER_COMMANDS;
        // The summary has eight lines besides these.
        assert!(common.len() + 8 < 24);
        let width = common.iter().map(|(name, _)| name.len()).max().unwrap() + 4;
        for (name, about) in common {
            assert!(width + about.len() <= 80, "{name}");
            let command = ALL.all().find(|command| command.names.contains(&name));
            let sections = crate::args::examples::sections(command.expect(name));
            assert!(
                sections.iter().any(|(title, _)| *title == "Examples"),
                "{name}"
            );
        }
    }

    #[test]
    fn commands_have_unique_names_known_groups_and_valid_flag_tables() {
        let mut names = std::collections::BTreeSet::new();
        for command in ALL.all() {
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
    use crate::args::global::GLOBAL_FLAGS;

    #[test]
    fn released_commands_and_flags_remain() {
        let line = |command: &str, flag: &Flag| {
            let short = flag.short.map(|short| format!(" -{short}"));
            let short = short.unwrap_or_default();
            format!("{command} --{}{short} {}", flag.long, flag.kind)
        };
        let global = table(&[GLOBAL_FLAGS]);
        let mut names: Vec<String> = global.iter().map(|flag| line("skep", flag)).collect();
        for command in ALL.all() {
            let flags = table(command.flags);
            for name in command.names {
                names.extend(flags.iter().map(|flag| line(name, flag)));
            }
        }
        skep_compat::names("commands", names);
    }
}
