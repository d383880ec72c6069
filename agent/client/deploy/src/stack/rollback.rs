//! What a stack's rollback needs beside the leader's verdict.

use skep_client::Client;
use skep_client::wait::Wait;
use skep_console::Interrupt;
use skep_console::exit::{self, CliResult};
use skep_console::text::printable;
use std::time::Duration;

/// How long a rollback with data waits for tasks to start again.
const RESTART_TIME: Duration = Duration::from_secs(15);

/// Waits for the tasks that a restore has stopped. The leader's verdict covers only the services
/// whose spec the rollback has changed.
pub fn wait_for_restarts(client: &Client, name: &str, interrupt: &Interrupt) -> CliResult {
    let outcome = Wait::begin().interruptible(interrupt).until(|wait| {
        let stack = client.inspect_stack(name)?;
        let mut services = stack.services.iter();
        let Some((service, progress)) = services.find(|(_, progress)| !progress.is_settled) else {
            return Ok(Some(()));
        };
        if wait.elapsed() >= RESTART_TIME {
            exit::warn(&printable(&format!(
                "WARNING: service {service} does not run yet: {}",
                progress.reason
            )));
            return Ok(Some(()));
        }
        Ok(None)
    });
    outcome.map(drop)
}
