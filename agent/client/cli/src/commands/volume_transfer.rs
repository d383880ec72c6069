//! `volume export` and `volume import`, which move the volume of any node as a tar.

use crate::args::command::{Arity, Command, Invocation};
use crate::opts;
use skep_client::Answer as _;
use skep_console::exit::{CliResult, Exit};
use skep_console::notices;
use skep_console::units::human_size;
use skep_console::{files, sys, term};
use skep_data::source::is_backup;
use skep_data::transfer::ImportVolumeOptions;
use skep_data::transfer::{self, ExportOptions, Imported};
use std::collections::BTreeSet;
use std::fs::File;

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["volume export"],
        "[OPTIONS] VOLUME",
        "Export one instant of a volume as a tar archive",
        Arity::Exactly(1),
        &["\
. at string Export this restore point of a replicated volume
. max-pause duration Longest pause of the containers that write to the volume (default 5s)
. node string Node whose volume or replica to export
o output string Write to a file instead of standard output
q quiet bool Do not show progress"],
        export,
    ),
    Command::new(
        &["volume import"],
        "[OPTIONS] VOLUME FILE|-",
        "Create or restore a volume from a tar archive or a backup",
        Arity::Exactly(2),
        &["\
f force bool Replace the files that the volume has
. move string FROM:TO, to take only the archive's directory FROM, and put it at TO in the volume
. node string Node to import on (default: the one that has the volume, or else this one)
. passphrase-file string Read the backup's passphrase from this file, not from standard input
q quiet bool Do not show progress"],
        import,
    ),
];

fn export(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let options = ExportOptions {
        volume: &inv.operands[0],
        node: flags.str("node"),
        point: flags.changed("at").then(|| flags.str("at")),
        max_pause_ms: flags.duration("max-pause").map(|nanos| nanos / 1_000_000),
        output: flags.str("output"),
        is_quiet: flags.bool("quiet"),
    };
    let exported = transfer::export(&inv.client, &options)?;
    let pause = match exported.pause_ms {
        0 => String::new(),
        pause_ms => format!(", with a pause of {pause_ms} ms"),
    };
    if !options.is_quiet {
        notices::note(format!(
            "Exported volume {} from {}: {}{pause}",
            options.volume,
            exported.hostname,
            human_size(exported.bytes as f64)
        ));
    }
    Ok(())
}

fn import(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let name = &inv.operands[0];
    let source = &inv.operands[1];
    let is_quiet = flags.bool("quiet");
    let options = ImportVolumeOptions {
        node: flags.str("node"),
        force: flags.bool("force"),
        moved: flags.str("move"),
    };
    let meant = volumes_ending_in(inv, name);
    let holder = if flags.changed("passphrase-file") || is_backup(source) {
        if flags.changed("move") {
            return Err(Exit::failure("--move takes a tar archive, and no backup"));
        }
        let mut file = opts::backup::file(flags, source);
        file.is_quiet = is_quiet;
        let holder = transfer::import_from_backup(&inv.client, name, &file, options)?;
        if !is_quiet {
            notices::note(format!("Imported volume {name} on {}", holder.hostname));
        }
        holder
    } else {
        let archive = open_archive(source)?;
        if archive.metadata().is_ok_and(|found| found.is_dir()) {
            return Err(Exit::failure(format!(
                "{source} is a directory: run `tar -C {source} -c . | {} volume import {name} -`",
                inv.program
            )));
        }
        let Imported { holder, bytes } =
            transfer::import(&inv.client, name, archive, options, is_quiet)?;
        if !is_quiet {
            notices::note(format!(
                "Imported volume {name} on {}: {}",
                holder.hostname,
                human_size(bytes as f64)
            ));
        }
        holder
    };
    for warning in &holder.warnings {
        notices::warn(warning);
    }
    for volume in meant {
        notices::warn(format!(
            "{name} is a new volume, which no service uses. If you meant a project's, import into {volume}"
        ));
    }
    Ok(())
}

/// Returns the volumes that a Compose file calls `name`, unless a volume has just that name.
fn volumes_ending_in(inv: &Invocation, name: &str) -> BTreeSet<String> {
    // This is only a hint, and a board outside a fleet has no such list.
    let locations = inv
        .client
        .volume_locations()
        .if_answered()
        .unwrap_or_default();
    if locations.iter().any(|location| location.name == name) {
        return BTreeSet::new();
    }
    let suffix = format!("_{name}");
    let names = locations.into_iter().map(|location| location.name);
    names.filter(|other| other.ends_with(&suffix)).collect()
}

fn open_archive(source: &str) -> CliResult<File> {
    match source {
        "-" if term::stdin_is_terminal() => Err(Exit::failure(
            "standard input is a terminal: name a file, or redirect",
        )),
        "-" => Ok(sys::unbuffered(std::io::stdin())?),
        path => files::open(path),
    }
}
