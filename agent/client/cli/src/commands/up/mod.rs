//! `skep up` and `skep down`: deploy and remove the Compose project of the current directory.
//!
//! `up` makes a bundle of what the swarm lacks, and sends it to the route that takes every bundle.
//!
//! Invariants:
//! - What the swarm has never decides which image is deployed, only how much of it is sent.
//! - A delta never fails a deploy: whatever goes wrong with it, the whole layer is sent.

mod build;
mod context;
mod images;
mod target;
pub(super) mod urls;

use super::bundle::contents::Contents;
use super::bundle::deploy::{Accepted, show_events};
use super::bundle::docker::Docker;
use super::service::Interrupt;
use super::stack::rollout::Screen;
use super::stack::{self, Project, Reading, project_files};
use crate::args::command::{Arity, Command, Invocation};
use crate::client::Client;
use crate::output::exit::{self, CliResult, Exit};
use crate::output::meter::Meter;
use crate::output::units::human_size;
use crate::sys::{self, ScratchFile};
use skep_bundle::passphrase;
use skep_bundle::route::Upload;
use skep_control::compose::{APPLIED_BUILD_KEYS, BundleSettings};
use skep_images::bundle::{Bundle, BundleOptions, create_for};
use skep_types::bundle::{BundleOrigin, DeployRequest, Failure, Step};
use skep_types::task::Task;
use std::io::{BufWriter, Write as _};
use target::Target;

const PROJECT_FLAGS: &str = "\
f file list Path to a Compose file; later files override earlier ones (default: compose.yaml)
. env-file list Read variables from this file, and not from .env (default $COMPOSE_ENV_FILES)
. profile list Also include the services of this profile";

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["up"],
        "[OPTIONS] [STACK]",
        "Build, send and deploy this directory's Compose project, and roll back if it fails",
        Arity::AtMost(1),
        &[
            PROJECT_FLAGS,
            "\
. build bool Accepted, without effect: Docker always builds, from its cache if it can
d detach bool Accepted, without effect: no logs are followed
. no-build bool Take the images of services with build as Docker has them",
        ],
        up,
    )
    .builds_with_docker(),
    Command::new(
        &["down"],
        "[OPTIONS] [STACK]",
        "Remove the services of this directory's Compose project, and keep its data",
        Arity::AtMost(1),
        &[PROJECT_FLAGS],
        down,
    )
    .builds_with_docker(),
];

/// Returns the project with the name of its stack.
fn load_project(inv: &Invocation, is_quiet: bool) -> CliResult<(Project, String)> {
    let reading = Reading {
        is_compose: true,
        interpolates: true,
        is_quiet,
        leaves_site_variables: false,
    };
    let project = Project::load(
        inv,
        inv.flags.list("file"),
        inv.operands.first().cloned(),
        reading,
    )?;
    let name = project.name.clone().ok_or_else(|| {
        Exit::failure("the directory's name cannot name a stack: give one as the argument")
    })?;
    stack::check_name(&name)?;
    Ok((project, name))
}

fn up(inv: &Invocation) -> CliResult {
    let (mut project, name) = load_project(inv, false)?;
    let ineffective = &mut project.loaded.remarks.ineffective;
    ineffective.unsupported.remove("build");
    ineffective
        .dropped
        .retain(|key| !APPLIED_BUILD_KEYS.contains(&key.as_str()));
    stack::warn_ignored(&project.loaded);
    let unnamed = project.loaded.stack.name_built_images(&name);
    // With pruning, an empty file would remove the whole application.
    if project.loaded.stack.services.is_empty() {
        return Err(Exit::failure(
            "the project has no active service: check its files and profiles, or remove it with \"skep down\"",
        ));
    }
    let packed = project_files::carry(&mut project, &[])?;
    let mut settings = BundleSettings::default();
    settings.stack = Some(name.clone());
    settings.prune = true;
    settings.rollback_on_failure = true;
    let contents = Contents::read(&project, &settings, true)?;

    let mut target = Target::survey(inv, &name)?;
    let docker = Docker::find(inv);
    let built = build::run(inv, &project, &docker, &target.platforms)?;
    let mut sources = images::choose(&contents.images, &built, &unnamed, &docker, &target)?;
    let images = [contents.images, packed.names()].concat();
    sources.insert(0, Box::new(packed));

    let mut request = DeployRequest {
        origin: BundleOrigin::Project,
        until: Step::Accepted,
        ..DeployRequest::default()
    };
    let mut secrets = None;
    if !contents.secrets.is_empty() {
        let (encrypted, passphrase) = passphrase::encrypt_once(&contents.secrets)?;
        secrets = Some(encrypted);
        request.passphrases = vec![passphrase];
    }
    let spool = sys::temp_dir().join(format!("skep-up-{}.delta", std::process::id()));
    let options = BundleOptions {
        stack: contents.stack_file.as_bytes(),
        secrets: secrets.as_deref(),
        images: &images,
        platforms: &[],
        sources: &sources,
        base: None,
        spool: &spool,
        is_uncompressed: false,
        key: None,
        comment: "",
    };
    let mut screen = Screen::new(&inv.client, false).without_image_names();
    let accepted = deploy(&mut target, &options, &request, &mut screen)?;
    drop(sources);
    if follow(accepted, &mut screen)? {
        urls::print(&inv.client, &name)?;
    }
    Ok(())
}

fn write_bundle(target: &Target, options: &BundleOptions<'_>) -> CliResult<ScratchFile> {
    let directory = sys::temp_dir();
    let scratch = ScratchFile::create(&directory).map_err(|error| {
        format!(
            "failed to create a file in {}: {error}: TMPDIR names another directory",
            directory.display()
        )
    })?;
    let mut meter = Meter::new(false);
    let mut progress =
        |written, total| meter.set("Collecting what the swarm lacks", written, total);
    let mut writer = BufWriter::new(&scratch.file);
    create_for(Some(target), options, &mut writer, &mut progress)?;
    writer.flush()?;
    drop(writer);
    meter.finish();
    Ok(scratch)
}

/// Sends what the swarm lacks, and returns when the leader has accepted the revision.
fn deploy(
    target: &mut Target,
    options: &BundleOptions<'_>,
    request: &DeployRequest,
    screen: &mut Screen<'_>,
) -> CliResult<Accepted> {
    // This runs at most twice, because a target without bases gets no deltas.
    loop {
        let file = write_bundle(target, options)?;
        let bundle = Bundle::open(&file.path, &[])?;
        // This step checks the stack and sends no layer, so whole layers would not help it.
        let upload = Upload::prepare(&target.client, &bundle, request);
        let upload = upload.map_err(|failure| screen.explain(&failure))?;
        match send(&target.client, upload, request, screen)? {
            Ok(accepted) => return Ok(accepted),
            // Every cause counts: a node that refuses a delta in mid-upload may look like a lost link.
            Err(failure) if bundle.has_deltas() => {
                exit::warn(&format!(
                    "WARNING: the node did not take the deltas, so whole layers are sent: {}",
                    screen.explain(&failure).message
                ));
                target.forget_bases();
            }
            Err(failure) => return Err(screen.explain(&failure)),
        }
    }
}

/// Returns the node's failure as a value, because another bundle may succeed.
fn send(
    client: &Client,
    upload: Upload,
    request: &DeployRequest,
    screen: &mut Screen<'_>,
) -> CliResult<Result<Accepted, Failure>> {
    exit::print_line(&format!(
        "Sending {} to {}",
        human_size(upload.bytes as f64),
        client.host()
    ))?;
    match upload.send(client, request) {
        Ok(events) => show_events(events, screen),
        Err(failure) => Ok(Err(failure)),
    }
}

/// Returns true once the revision is deployed.
fn follow(accepted: Accepted, screen: &mut Screen<'_>) -> CliResult<bool> {
    // Ctrl-C ends this process as it ends any other. The leader goes on, and rolls back by itself.
    let interrupt = Interrupt::install(true)?;
    match accepted.revision {
        Some(revision) => screen.follow(&accepted.stack, revision, accepted.services, &interrupt),
        None => Ok(true),
    }
}

fn down(inv: &Invocation) -> CliResult {
    let name = match inv.operands.first() {
        Some(name) => name.clone(),
        None => {
            let (_, name) = load_project(inv, true)?;
            name
        }
    };
    let nodes = target::nodes(&inv.client)?;
    let tasks: Vec<Task> = inv
        .client
        .get_as(&stack::stack_query(&name).append_to("/tasks"))?;
    stack::remove_stacks(inv, std::slice::from_ref(&name), true)?;
    for node in nodes.iter().filter(|node| node.status.state != "ready") {
        if tasks
            .iter()
            .any(|task| task.node_id.as_str() == node.id.as_str())
        {
            exit::warn(&format!(
                "WARNING: node {} is out of reach: if it is on, it runs its tasks until it returns",
                node.description.hostname
            ));
        }
    }
    exit::print_line(&format!(
        "Stack {name} is down. Its volumes stay on their nodes."
    ))
}
