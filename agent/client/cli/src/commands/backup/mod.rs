//! Backups. The passphrase never leaves the client.
//!
//! | module | job |
//! |---|---|
//! | `swarm`, `volumes`, `images` | `swarm backup` and `swarm init --restore` |
//! | `source` | opens a backup's file, or the directory that was extracted from one |
//! | `contents`, `extract` | read a backup without any node |
//! | `restore` | puts applications and data into a swarm that runs |

mod contents;
mod extract;
mod images;
mod restore;
mod source;
mod superseded;
mod swarm;
mod volumes;

pub(super) use contents::check_whole;
pub(super) use restore::import_volume;
pub(super) use source::is_backup;
pub(super) use swarm::{RESTORE_FLAGS, restore as restore_swarm};

use crate::args::command::{Arity, Command};

const PASSPHRASE_FLAG: &str =
    ". passphrase-file string Read the passphrase from this file, not from standard input";

pub(super) const COMMANDS: &[Command] = &[
    swarm::COMMAND,
    Command::new(
        &["backup ls", "backup list"],
        "[OPTIONS] FILE",
        "List the stacks, volumes and paths in a backup",
        Arity::Exactly(1),
        &[
            ". format string Format output using a template, table TEMPLATE, or json",
            PASSPHRASE_FLAG,
            "q quiet bool Print only the names",
        ],
        contents::list,
    ),
    Command::new(
        &["backup verify"],
        "[OPTIONS] FILE",
        "Read all of a backup, and check that it is intact and complete",
        Arity::Exactly(1),
        &[PASSPHRASE_FLAG],
        contents::verify,
    ),
    Command::new(
        &["backup extract"],
        "[OPTIONS] FILE [VOLUME|PATH...]",
        "Write the files of a backup into a new directory",
        Arity::AtLeast(1),
        &[
            "o output string Directory to create (default: FILE.files)",
            PASSPHRASE_FLAG,
        ],
        extract::run,
    ),
    Command::new(
        &["backup restore"],
        "[OPTIONS] FILE [STACK]",
        "Put a backup's applications and data onto a fleet that runs",
        Arity::Between(1, 2),
        &[
            "f force bool Replace services and data that exist, and keep the replaced files under another name",
            PASSPHRASE_FLAG,
        ],
        restore::run,
    ),
];
