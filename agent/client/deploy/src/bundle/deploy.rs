//! Sends a bundle to the route that deploys it, and shows what happens.

use crate::rollout::{Accepted, Screen, show_events};
use crate::service::WaitOptions;
use crate::swarm::check_operable;
use skep_bundle::route::Upload;
use skep_bundle::stack_file::StackFile;
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_images::bundle::{Bundle, PublicKey};
use skep_model::project::StatusQuery;
use skep_project::PassphraseSource;
use skep_types::bundle::{Cause, DeployRequest, Step};
use std::path::PathBuf;

const PROMPT: &str = "Passphrase of the secrets: ";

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

/// Returns when the leader has accepted the bundle or, with `wait`, at its verdict.
pub fn deploy(
    client: &Client,
    options: &Options,
    wait: Option<&WaitOptions<'_>>,
) -> CliResult<Accepted> {
    let path = &options.path;
    let bundle = Bundle::open(path, &options.keys)?;
    StackFile::parse(bundle.stack()?)?.name(path, options.stack.as_ref())?;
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
    // A restricted worker passes the bundle on, and the leader checks its own version.
    match client.operation_status("any", &StatusQuery::default()) {
        Err(error) if error.status != Some(403) => check_operable(client)?,
        _ => {}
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
    let Accepted { stack, report } = &accepted;
    if let Some(wait) = wait {
        screen.finish(stack, report, wait.interrupt)?;
    }
    Ok(accepted)
}
