//! The options that the commands which change a service share.

use crate::args::command::Invocation;
use crate::args::flags::Flags;
use skep_client::credentials;
use skep_console::Interrupt;
use skep_console::exit::CliResult;
use skep_deploy::service::WaitOptions;
use skep_model::ServiceSpec;

pub(super) struct ImageOptions {
    /// The image is pinned to its digest.
    pub(super) resolves: bool,
    sends_credentials: bool,
}

impl ImageOptions {
    pub(super) fn from_flags(flags: &Flags) -> Self {
        Self {
            resolves: !flags.bool("no-resolve-image"),
            sends_credentials: flags.bool("with-registry-auth"),
        }
    }

    /// Returns the credentials for the registry of the service's image, if they are to be sent.
    pub(super) fn registry_auth(&self, spec: &ServiceSpec) -> CliResult<Option<String>> {
        if self.sends_credentials {
            credentials::auth_header_for_image(&spec.task_template.container_spec.image)
        } else {
            Ok(None)
        }
    }
}

/// Whether a command waits for its service to converge.
pub(super) struct Waiting<'a> {
    program: &'a str,
    is_detached: bool,
    interrupt: Interrupt,
}

impl<'a> Waiting<'a> {
    /// Takes over Ctrl-C, so it must precede the first request.
    pub(super) fn from_flags(inv: &'a Invocation) -> CliResult<Self> {
        let is_detached = inv.flags.bool("detach");
        Ok(Self {
            program: &inv.program,
            is_detached,
            interrupt: Interrupt::install(is_detached)?,
        })
    }

    /// Returns `None` if the command does not wait.
    pub(super) fn options(&self, is_quiet: bool) -> Option<WaitOptions<'_>> {
        (!self.is_detached).then_some(WaitOptions {
            program: self.program,
            is_quiet,
            interrupt: &self.interrupt,
        })
    }
}
