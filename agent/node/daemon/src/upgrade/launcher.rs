//! Chooses the binary that runs as the agent.
//!
//! The service manager always starts the installed binary, which replaces itself with the current
//! one. Every switch is an `exec`, so the agent keeps its PID and needs no service manager.
//!
//! ```text
//!   installed ─► current ─order─► current as supervisor ─passed─► new
//!                   ▲                  │  └─ child: new, on trial
//!                   └──────failed──────┘
//! ```

use super::binaries::{Binaries, LOST_HINT, Record, SELF_EXE, digest_of};
use super::{floor, supervisor};
use clap::Parser as _;
use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use skep_images::Digest;
use skep_provision::flags::Flags;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

/// Tells a process why it was started. Binaries of all versions rely on the name and its values.
const STAGE_VARIABLE: &str = "SKEP_UPGRADE_STAGE";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The current binary, which is not the installed one.
    Current,
    Supervisor,
    Trial,
}

impl Stage {
    fn name(self) -> &'static str {
        match self {
            Self::Current => "current",
            Self::Supervisor => "supervisor",
            Self::Trial => "trial",
        }
    }

    /// Returns this process's stage, or `None` if it is the installed binary.
    pub(super) fn own() -> Option<Self> {
        let name = std::env::var_os(STAGE_VARIABLE)?;
        let mut all = [Self::Current, Self::Supervisor, Self::Trial].into_iter();
        all.find(|stage| name == stage.name())
    }

    /// Returns a command that runs `binary` in this stage, with this process's arguments.
    pub(super) fn command(self, binary: &Path) -> Command {
        let mut command = with_own_arguments(binary);
        command.env(STAGE_VARIABLE, self.name());
        command
    }

    /// Replaces this process with `binary`. Returns only on failure.
    pub(super) fn exec(self, binary: &Path) -> Error {
        exec(self.command(binary), binary)
    }
}

/// Replaces this process with a new start of its binary, in the same stage. Returns only on failure.
pub(crate) fn start_again() -> Error {
    let binary = Path::new(SELF_EXE);
    exec(with_own_arguments(binary), binary)
}

fn exec(mut command: Command, binary: &Path) -> Error {
    // The next agent passes the limit that it finds on to containers.
    skep_shim::nofile_limit::lower();
    let error = command.exec();
    skep_shim::nofile_limit::raise();
    io_error("run", binary, &error)
}

pub(super) fn with_own_arguments(binary: &Path) -> Command {
    let mut arguments = std::env::args_os();
    let mut command = Command::new(binary);
    command.arg0(arguments.next().unwrap_or_default());
    command.args(arguments);
    command
}

pub(crate) fn is_on_trial() -> bool {
    Stage::own() == Some(Stage::Trial)
}

/// Returns if this binary is to be the agent. Blocks for a whole trial if it is the supervisor.
///
/// # Errors
/// A binary that has passed its trial cannot be run, or the supervisor of this one is too old.
pub(crate) fn launch(data_dir: &Path) -> Result<()> {
    let binaries = Binaries::new(data_dir);
    match Stage::own() {
        Some(Stage::Current) => {}
        Some(Stage::Trial) => floor::check_supervisor()?,
        Some(Stage::Supervisor) => {
            if let Some(passed) = supervisor::run(&binaries) {
                return Err(Stage::Current.exec(&binaries.path(&passed)));
            }
        }
        None => match choose(&binaries, &binaries.read()) {
            Ok(None) => {}
            Ok(Some(current)) => {
                let error = Stage::Current.exec(&binaries.path(&current));
                log::error!("running the installed binary: {error}");
            }
            Err(error) => log::warn!("running the installed binary: {error}"),
        },
    }
    Ok(())
}

/// Lets the current binary judge flags that the installed one does not know.
pub(crate) fn launch_with_unknown_flags(args: &[OsString]) {
    let is_data_dir = |arg: &OsString| arg.as_encoded_bytes().starts_with(b"--data-dir");
    let from_flag = args.iter().skip_while(|arg| !is_data_dir(arg));
    // The flag and its value are one word or two.
    let known = (1..=2).find_map(|words| {
        let flag = from_flag.clone().take(words);
        Flags::try_parse_from(args.iter().take(1).chain(flag)).ok()
    });
    if let Some(flags) = known.filter(|_| Stage::own().is_none()) {
        let _ = launch(&flags.data_dir);
    }
}

/// Returns the binary that the installed one must run, if any.
///
/// # Errors
/// Why the current binary no longer applies.
fn choose(binaries: &Binaries, record: &Record) -> Result<Option<Digest>> {
    let Some(current) = record.current else {
        return Ok(None);
    };
    let Some(installed) = &record.installed else {
        return Ok(None);
    };
    if digest_of(Path::new(SELF_EXE))? != installed.digest {
        return Err(Error::conflict("it was installed after the last upgrade"));
    }
    let path = binaries.path(&current);
    let is_intact = digest_of(&path).is_ok_and(|digest| digest == current);
    if !is_intact {
        skep_base::damage::report(&path, LOST_HINT);
    }
    Ok(is_intact.then_some(current))
}
