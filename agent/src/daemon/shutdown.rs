//! Stops the containers when the machine shuts down.
//!
//! Containers outlive the agent, so its own unit cannot promise that. A second unit,
//! which only stops at shutdown and after the agent, runs [`stop_containers`].

use super::{ASKS_MAX, Flags, open_executor, open_images};
use crate::backend::EventLog;
use crate::error::Result;
use crate::storage;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// For systemd to say whether the machine stops: a slow board's takes a second,
/// and one that hangs must not keep the agent from ending.
const SYSTEMD_ANSWERS: Duration = Duration::from_secs(10);

/// Gives every running container its stop signal and grace period. Their restart
/// policies bring them back at the next start of the agent.
pub(super) async fn stop_containers(flags: &Flags) -> Result<()> {
    let shims = std::fs::read_dir(flags.run_dir.join("shim"));
    if !shims.is_ok_and(|mut entries| entries.next().is_some()) {
        return Ok(());
    }
    let _lock = storage::lock(&flags.data_dir)?;
    let images = open_images(flags).await?;
    // There is no engine to receive these.
    let (observe, _) = smol::channel::bounded(1);
    let (ask, _) = smol::channel::bounded(ASKS_MAX);
    let executor = open_executor(flags, &images, &EventLog::default(), observe, ask, None).await?;
    executor.adopt().await?;
    executor.stop_all().await;
    log::info!("all containers are stopped");
    Ok(())
}

/// Returns whether systemd is stopping the whole machine. The agent then says goodbye
/// to the swarm, which replaces its tasks at once. After a wrong "no", the swarm waits
/// for half a minute, and [`stop_containers`] still stops them.
pub(super) async fn machine_stops() -> bool {
    if !Path::new("/run/systemd/system").exists() {
        return false;
    }
    let asked = crate::threads::unblock(|| {
        let asked = Command::new("systemctl").arg("is-system-running").output();
        asked.is_ok_and(|answer| is_stopping(&answer.stdout))
    });
    says_so(SYSTEMD_ANSWERS, asked).await
}

/// What is answered within that time; no answer is no.
async fn says_so(time: Duration, answer: impl Future<Output = bool>) -> bool {
    let late = async {
        smol::Timer::after(time).await;
        log::warn!("systemd does not say whether the machine stops: taken for no");
        false
    };
    smol::future::or(answer, late).await
}

fn is_stopping(state: &[u8]) -> bool {
    state.trim_ascii() == b"stopping"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_stops_takes_its_containers_along() {
        assert!(is_stopping(b"stopping\n"));
        for state in ["running\n", "degraded\n", "starting\n", "offline\n", ""] {
            assert!(!is_stopping(state.as_bytes()), "{state}");
        }
    }

    #[test]
    fn a_systemd_that_hangs_does_not_keep_the_agent() {
        use smol::future::{block_on, pending, ready};
        assert!(block_on(says_so(Duration::MAX, ready(true))));
        assert!(!block_on(says_so(Duration::ZERO, pending())));
    }
}
