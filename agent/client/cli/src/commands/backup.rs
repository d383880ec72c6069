//! `swarm backup` and `swarm init --restore`. The passphrase never leaves the client.

use super::bundle::passphrase;
use super::{backup_images, backup_volumes};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::{Query, RequestBody, RequestError};
use crate::files;
use crate::output::draft::{self, Draft};
use crate::output::exit::{self, CliResult, Exit};
use crate::output::prompt;
use hyper::Method;
use skep_backup::file::{self as backup_file, Sealed};
use skep_backup::sections::SectionWriter;
use skep_backup::stream::{self as backup_stream, Frames, Rest};
use skep_control::format::json::Value;
use skep_types::backup::{BACKUP_PATH, LATEST_PATH, RESTORE_PATH, UNCONFIRMED_HEADER};
use skep_types::system::Info;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["swarm backup"],
    "[OPTIONS] -o FILE",
    "Write the swarm's state to an encrypted file",
    Arity::Exactly(0),
    &["\
o output string File to write
. max-pause duration Longest pause of the containers that write to a volume (default 5s)
. passphrase-file string Read the passphrase from this file, not from standard input
. with-images bool Include the images that services need or would roll back to
. with-volumes bool Include the named volumes of all nodes"],
    backup,
);

/// The flags that `swarm init` has for a restore.
pub(super) const RESTORE_FLAGS: &str = "\
# Restore
. restore string Revive the swarm from this file of \"swarm backup\"
. passphrase-file string Read the backup's passphrase from this file, not from standard input
. skip-images bool Leave out the backup's images
. skip-volumes bool Leave out the backup's volumes";

/// The flags of `swarm init` that a restore cannot honor.
const NOT_WITH_RESTORE: [&str; 4] = [
    "data-path-port",
    "default-addr-pool",
    "default-addr-pool-mask-length",
    "force-new-cluster",
];

fn backup(inv: &Invocation) -> CliResult {
    let output = inv.flags.str("output");
    if matches!(output, "" | "-") {
        return Err(Exit::failure("name the backup's file with -o FILE"));
    }
    let has_volumes = inv.flags.bool("with-volumes");
    let max_pause_ms = backup_volumes::max_pause_ms(inv)?;
    let response = inv
        .client
        .request(Method::GET, BACKUP_PATH, RequestBody::Empty);
    let response = response.map_err(explain_missing_route)?;
    let is_confirmed = response.header(UNCONFIRMED_HEADER).is_empty();
    let mut state = Vec::new();
    let mut body = response.take(backup_file::BYTES_MAX);
    body.read_to_end(&mut state)?;
    if body.limit() == 0 {
        return Err(Exit::failure("the daemon's backup is too large to restore"));
    }
    let needed = inv
        .flags
        .bool("with-images")
        .then(|| backup_images::list(inv))
        .transpose()?;
    let passphrase = new_passphrase(inv)?;
    let file = backup_file::seal(state, &passphrase)?;
    let images = backup_images::gather(inv, needed.as_deref().unwrap_or_default())?;
    let inventory = has_volumes.then(|| backup_volumes::list(inv)).transpose()?;
    let unwritable = |error| backup_volumes::write_error(output, &error);
    let copy_failed = |error: io::Error| {
        Exit::failure(format!(
            "failed to copy the images, so {output} was not written: {error}: see \"skep doctor\""
        ))
    };
    let draft = Draft::create(Path::new(output), draft::PRIVATE).map_err(unwritable)?;
    let to = &mut draft.file.as_ref();
    let has_images = !images.digests.is_empty();
    let mut lacking = Vec::new();
    if let Some(inventory) = inventory {
        let frames = Frames::create_for_sections(to, &file, &passphrase).map_err(unwritable)?;
        let index = backup_volumes::index(&inventory, has_images);
        let mut sections = SectionWriter::new(frames.writer(to), &index).map_err(unwritable)?;
        lacking = backup_volumes::write(inv, &inventory, max_pause_ms, &mut sections)
            .map_err(unwritable)?;
        if has_images {
            let mut archive = backup_images::download(inv, &images)?;
            backup_volumes::write_images(&mut archive, &mut sections).map_err(copy_failed)?;
        }
        sections.finish().map_err(unwritable)?;
    } else if has_images {
        let frames = Frames::create(to, &file, &passphrase).map_err(unwritable)?;
        let mut archive = backup_images::download(inv, &images)?;
        frames.encrypt(&mut archive, to).map_err(copy_failed)?;
    } else {
        to.write_all(&file).map_err(unwritable)?;
    }
    if !is_confirmed {
        let warning = "WARNING: no leader confirmed that this manager has the latest changes";
        writeln!(io::stderr(), "{warning}")?;
    }
    let mut gaps = Vec::new();
    if !lacking.is_empty() {
        gaps.push(format!(
            "these volumes: {}: see the reasons above",
            lacking.join(", ")
        ));
    }
    if !images.incomplete.is_empty() {
        gaps.push(format!(
            "the images of these services: {}: load or prefetch them",
            Vec::from_iter(images.incomplete).join(", ")
        ));
    }
    // The earlier backup may be the only copy of what this one lacks.
    if !gaps.is_empty() {
        let kept = draft.publish_incomplete().map_err(unwritable)?;
        return Err(Exit::failure(format!(
            "the backup is incomplete, so {output} is untouched. {} was written, but lacks {}, and back up again",
            kept.display(),
            gaps.join("; and ")
        )));
    }
    draft.publish().map_err(unwritable)?;
    // Without a leader, the request would only wait and fail.
    if is_confirmed {
        record_backup(inv, has_volumes);
    }
    exit::print_line(&match (needed.is_some(), has_volumes) {
        (true, true) => format!("Swarm, volumes and images backed up to {output}."),
        (false, true) => {
            format!("Swarm and volumes backed up to {output}. Images are not included.")
        }
        (true, false) => {
            format!("Swarm and images backed up to {output}. Volumes are not included.")
        }
        (false, false) => {
            format!("Swarm backed up to {output}. Volumes and images are not included.")
        }
    })
}

/// Records a complete backup in the swarm, so that `doctor` can report its age.
fn record_backup(inv: &Invocation, has_volumes: bool) {
    let query = Query::new().flag("volumes", has_volumes);
    let uri = query.append_to(LATEST_PATH);
    match inv.client.request(Method::POST, &uri, RequestBody::Empty) {
        // An older leader lacks the route.
        Err(error) if !error.is_not_found() => exit::warn(&format!(
            "WARNING: the backup is complete, but \"doctor\" will not know of it: {error}"
        )),
        _ => {}
    }
}

/// Reads the passphrase. A person types it twice, because a typo would make the backup useless.
fn new_passphrase(inv: &Invocation) -> CliResult<String> {
    let passphrase = passphrase::read(inv, "Passphrase for the backup: ")?.text;
    let is_typed = inv.flags.str("passphrase-file").is_empty() && io::stdin().is_terminal();
    if is_typed && prompt::read_secret("Repeat the passphrase: ")? != passphrase {
        return Err(Exit::failure("the passphrases differ: nothing was written"));
    }
    Ok(passphrase)
}

/// Restores the swarm with the settings in `init`, a body for `POST /swarm/init`. Returns this
/// node's ID.
pub(super) fn restore(inv: &Invocation, init: &Value) -> CliResult<String> {
    if let Some(flag) = NOT_WITH_RESTORE.iter().find(|it| inv.flags.changed(it)) {
        return Err(Exit::failure(format!(
            "--{flag} cannot be used with --restore"
        )));
    }
    let path = inv.flags.str("restore");
    let mut from: Box<dyn io::Read + Send> = match path {
        "-" => Box::new(io::stdin()),
        path => Box::new(files::open(path)?),
    };
    let read = backup_stream::read_state(&mut from);
    let (file, rest) = read.map_err(|error| backup_images::read_error(path, &error))?;
    if rest != Rest::Nothing && path == "-" && inv.flags.str("passphrase-file").is_empty() {
        return Err(Exit::failure("--restore - needs --passphrase-file"));
    }
    let sealed = Sealed::parse(&file).map_err(|why| Exit::failure(format!("{path} {why}")))?;
    // The daemon checks this too, but only after the user has typed the passphrase.
    let info: Info = inv.client.get_as("/info")?;
    if !info.swarm.node_id.is_empty() {
        return Err(Exit::failure(format!(
            "this node is already part of a swarm: restore on another node, or run \"{} swarm leave\" first, which stops its tasks",
            inv.program
        )));
    }
    let passphrase = passphrase::read(inv, "Passphrase of the backup: ")?;
    let (state, passphrase) = passphrase.unlock(|form| sealed.open(form))?;
    if rest == Rest::Sections {
        let frames = Frames::open(&mut from, &file, passphrase)?;
        drop(file);
        return backup_volumes::restore(inv, &init.to_json(), state, frames, from);
    }
    // The images come first, so that the first tasks find them.
    if rest == Rest::Images && !inv.flags.bool("skip-images") {
        let frames = Frames::open(&mut from, &file, passphrase)?;
        backup_images::load(inv, path, frames, from).map_err(|Exit { message, .. }| {
            Exit::failure(format!(
                "{message}; --skip-images restores the swarm without its images"
            ))
        })?;
    }
    drop(file);
    let uri = Query::new()
        .with("init", init.to_json())
        .append_to(RESTORE_PATH);
    let response = inv
        .client
        .request(Method::POST, &uri, RequestBody::Binary(state));
    Ok(response.map_err(explain_missing_route)?.decode()?)
}

fn explain_missing_route(error: RequestError) -> Exit {
    if error.is_not_found() {
        Exit::failure("the daemon does not support backups: it must be a newer skep")
    } else {
        error.into()
    }
}
