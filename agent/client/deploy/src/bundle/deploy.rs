//! Sends a bundle to the route that deploys it, and shows what happens.

use super::in_steps;
use crate::look::if_supported;
use crate::rollout::{Accepted, Screen, show_events};
use crate::service::WaitOptions;
use skep_bundle::route::Upload;
use skep_bundle::stack_file::StackFile;
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_images::bundle::{Bundle, PublicKey};
use skep_project::PassphraseSource;
use skep_types::bundle::{Cause, DeployRequest, Step};
use std::path::PathBuf;

pub(super) const PROMPT: &str = "Passphrase of the secrets: ";

#[derive(Default)]
pub struct Options {
    pub path: PathBuf,
    /// Without it, the bundle or its file's name gives the stack its name.
    pub stack: Option<String>,
    /// If there are any, one of them must have signed the bundle.
    pub keys: Vec<PublicKey>,
    pub passphrase: PassphraseSource,
    /// `None` leaves the choice to the bundle.
    pub prunes: Option<bool>,
    /// `None` leaves the choice to the bundle.
    pub rolls_back_on_failure: Option<bool>,
    pub is_quiet: bool,
}

/// Returns when the leader has accepted the bundle or, with `wait`, at its verdict. The result is `None`
/// if the stack was too large for the route, and the client has deployed it in steps.
pub fn deploy(
    client: &Client,
    options: &Options,
    wait: Option<&WaitOptions<'_>>,
) -> CliResult<Option<Accepted>> {
    let path = &options.path;
    let bundle = Bundle::open(path, &options.keys)?;
    let file = StackFile::parse(bundle.stack()?)?;
    let name = file.name(path, options.stack.as_ref())?;
    let mut request = DeployRequest {
        file_name: path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
        stack: options.stack.clone(),
        prune: options.prunes,
        rollback_on_failure: options.rolls_back_on_failure,
        until: Step::Accepted,
        is_quiet: options.is_quiet,
        ..DeployRequest::default()
    };
    let mut given = None;
    if options.passphrase.file.is_some() && bundle.secrets()?.is_some() {
        given = options.passphrase.read_if_given(PROMPT)?;
    }
    let mut screen = Screen::new(client, request.is_quiet);
    let accepted = loop {
        request.passphrases = given.iter().flat_map(|given| given.forms()).collect();
        let upload = Upload::prepare(client, &bundle, &request);
        let events = upload.and_then(|upload| upload.send(client, &request));
        let failure = match events {
            Ok(events) => match show_events(events, &mut screen)? {
                Ok(accepted) => break accepted,
                Err(failure) => failure,
            },
            Err(failure) => failure,
        };
        match failure.cause {
            // A restricted worker may not take the steps, so the size is its obstacle.
            Cause::Oversize if if_supported(client.inspect_stack(&name))?.is_some() => {
                in_steps::deploy(client, &bundle, &file, given, options, wait)?;
                return Ok(None);
            }
            Cause::Passphrase if given.is_none() => {
                given = Some(
                    options
                        .passphrase
                        .read_if_given(PROMPT)?
                        .ok_or(failure.message)?,
                );
            }
            _ => return Err(screen.explain(&failure)),
        }
    };
    if let Some(wait) = wait
        && let Some(revision) = accepted.revision
    {
        screen.follow(
            &accepted.stack,
            revision,
            accepted.services.clone(),
            wait.interrupt,
        )?;
    }
    Ok(Some(accepted))
}
