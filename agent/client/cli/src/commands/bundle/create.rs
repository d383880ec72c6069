//! `bundle create`.

use crate::args::command::{Arity, Command, Invocation};
use crate::opts::{passphrase, project, releases};
use skep_console::exit::{self, CliResult, Exit};
use skep_console::units;
use skep_deploy::bundle::{self, CreateOptions};
use skep_project::Reading;
use skep_project::os;
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["bundle create"],
    "[OPTIONS] [STACKFILE...]",
    "Write a stack and every image it needs into one file",
    Arity::Any,
    &[
        "\
o output string Write to this file
. platform list Images for these platforms only (os[/arch[/variant]])
. from list Image source: socket (the default: skep's or Docker's), an archive or layout directory: docker-archive:PATH, oci-archive:PATH, oci-layout:PATH; or registry, for the registries in the image names; repeatable
. insecure-registry list Registry to use without certificate verification
. registry-mirror list Try this Docker Hub mirror first
. base string Include only what has changed since this earlier bundle
. uncompressed bool Store layers uncompressed: the file is larger, and images use less disk space on the nodes
. stack string Deploy as this stack, whatever the file is called
. project-files bool Pack the files that services mount from the project, up to 128 MiB (default true)
. prune bool When deployed, remove the stack's services that the bundle does not name
. rollback-on-failure bool When deployed, have the leader roll the whole stack back if a service fails
. sign string Sign with the minisign secret key in this file
. with-secrets bool Include the stack's secrets, encrypted with a passphrase
. os string Pack the OS release in this directory, and no stack",
        releases::ACCEPT_LOSS_FLAG,
        releases::NO_FALLBACK_FLAG,
        project::PROJECT_FLAGS,
        passphrase::FLAGS,
    ],
    run,
);

/// The flags of `bundle create` that only a stack has a use for.
const STACK_FLAGS: [&str; 7] = [
    "base",
    "stack",
    "prune",
    "rollback-on-failure",
    "from",
    "platform",
    "project-files",
];

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let output = flags.str("output");
    let path = |flag| flags.get(flag).filter(|path| !path.is_empty());
    let options = CreateOptions {
        output,
        stack_files: &inv.operands,
        reading: Reading {
            is_compose: flags.bool("compose"),
            ..project::reading(flags)
        },
        stack: flags.get("stack"),
        platforms: project::platforms(flags)?,
        sources: project::sources(inv),
        base: path("base"),
        key_file: path("sign"),
        passphrase: passphrase::source(flags),
        has_secrets: flags.bool("with-secrets"),
        has_project_files: flags.bool_or("project-files", true),
        is_uncompressed: flags.bool("uncompressed"),
        prunes: flags.bool("prune"),
        rolls_back_on_failure: flags.bool("rollback-on-failure"),
    };
    if let Some(dir) = flags.get("os") {
        options.check_output()?;
        let key = options.read_key()?;
        if !inv.operands.is_empty() || STACK_FLAGS.iter().any(|flag| flags.changed(flag)) {
            return Err(Exit::failure(
                "a bundle has either a stack or an OS release: with --os, give no stack file and none of its flags",
            ));
        }
        let release = os::bundle::CreateOptions {
            changes_boot_files: flags.bool("no-fallback"),
            accepted_losses: releases::accepted_losses(flags)?,
            key: key.as_ref(),
            passphrase: &options.passphrase,
        };
        os::bundle::create(Path::new(dir), Path::new(output), &release)?;
    } else if flags.bool("no-fallback") {
        return Err(Exit::failure(
            "--no-fallback is for an OS release: give --os too",
        ));
    } else if flags.changed("accept-loss") {
        return Err(Exit::failure(
            "--accept-loss is for an OS release: give --os too",
        ));
    } else {
        bundle::create(&inv.client, &options)?;
    }
    let size = std::fs::metadata(output)?.len();
    exit::print_line(&format!("{output}: {}", units::human_size(size as f64)))
}
