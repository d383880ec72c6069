//! Helpers for commands that take containers as operands: API paths and parallel execution.

use crate::cli::command::Invocation;
use crate::cli::exit::{self, Exit, Outcome};
use crate::cli::http::{Answer, escape};

/// Maximum concurrent operations. More would only queue in the daemon.
const PARALLEL_MAX: usize = 50;

/// Runs `act` on all operands in parallel. Prints, in the given order, those for which it returned
/// true.
pub(super) fn each(inv: &Invocation, act: impl Fn(&str) -> Answer<bool> + Sync) -> Outcome {
    let mut failures = Vec::new();
    for names in inv.operands.chunks(PARALLEL_MAX) {
        let results: Vec<_> = std::thread::scope(|scope| {
            let running: Vec<_> = names.iter().map(|name| scope.spawn(|| act(name))).collect();
            running
                .into_iter()
                .map(std::thread::ScopedJoinHandle::join)
                .collect()
        });
        for (name, result) in names.iter().zip(results) {
            match result {
                Ok(Ok(true)) => exit::print_line(name)?,
                Ok(Ok(false)) => {}
                Ok(Err(fault)) => failures.push(fault.to_string()),
                Err(_) => failures.push(format!("{name}: gave up")),
            }
        }
    }
    Exit::all(failures)
}

/// Returns the API path of a container's resource.
pub(super) fn path(name: &str, rest: &str) -> String {
    format!("/containers/{}{rest}", escape(name))
}
