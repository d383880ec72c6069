//! Deploys the founder's bundles, each once, to the swarm that it founded.
//!
//! Invariant: a bundle that failed is not tried again at a later start. By then the user may have
//! deployed a newer version.

use super::problems::Topic;
use super::record::{Founded, Record, Stage};
use super::second_founder::is_in;
use super::{Agent, Shared};
use crate::bundles::{self, OwnSocket, Rollout, file_name};
use backon::{ExponentialBuilder, Retryable as _};
use skep_backend::Leadership;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_base::threads::unblock;
use skep_bundle::passphrase::Passphrase;
use skep_model::stack::{BundlePassphrase, RevisionStatus, StackHistory, StackRequest};
use skep_provision::flags::Flags;
use skep_types::bundle::Step;
use smol::Timer;
use std::path::Path;
use std::time::{Duration, Instant};

/// The deployment starts when no node has joined for this long. Running tasks do not move, so
/// without the wait all would stay on the founder.
const QUIET_TIME: Duration = Duration::from_secs(3);
/// The deployment starts after this long even if nodes keep joining.
const QUIET_WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const ROLLOUT_POLL_INTERVAL: Duration = Duration::from_secs(5);
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The pauses between the four attempts for one bundle. A change of leader fails one.
const RETRIES: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(2))
    .with_max_times(3);

/// Deploys the bundles that are left, and reports those that fail.
pub(super) async fn run(shared: &Shared, flags: &Flags, agent: &Agent) {
    let mut failures = Vec::new();
    let is_first = matches!(shared.progress.get().stage, Stage::Deploy { .. });
    if let Err(error) = deploy_all(shared, flags, agent, &mut failures).await {
        failures.push(format!("failed to deploy the fleet's bundles: {error}"));
    }
    shared
        .problems
        .set_all(Topic::Deploy, failures.clone())
        .await;
    if is_first {
        report_rollouts(shared, agent, &failures).await;
    }
}

/// Reports the stacks that have failed, until all are deployed. No bundle waits for the rollout of
/// the one before it, which may need a board that is still off.
async fn report_rollouts(shared: &Shared, agent: &Agent, failures: &[String]) {
    let mut reported = Vec::new();
    loop {
        let revisions = agent.engine.view(|view| {
            let histories = view.state().records::<StackHistory>();
            histories
                .filter_map(|(name, history)| Some((name.to_owned(), history.current()?.clone())))
                .collect::<Vec<_>>()
        });
        let revisions = revisions.await;
        let with = |status| {
            revisions
                .iter()
                .filter(move |(_, revision)| revision.status == status)
        };
        let failed = with(RevisionStatus::Failed);
        let failed: Vec<_> = failed
            .map(|(name, revision)| format!("stack {name} failed: {}", revision.message))
            .collect();
        if failed != reported {
            shared
                .problems
                .set_all(Topic::Deploy, [failures, &failed].concat())
                .await;
            reported = failed;
        }
        if reported.is_empty() && with(RevisionStatus::Deploying).next().is_none() {
            return;
        }
        Timer::after(ROLLOUT_POLL_INTERVAL).await;
    }
}

/// Stores the passphrase in the swarm, for the secrets of later bundles.
async fn keep_passphrase(agent: &Agent, passphrase: &str) -> Result<()> {
    let passphrase = BundlePassphrase::from(passphrase.trim().to_owned());
    let keep = || async {
        let is_kept = agent
            .engine
            .view(|view| view.state().record_version::<BundlePassphrase>("") > 0);
        if is_kept.await {
            return Ok(());
        }
        let request = StackRequest::KeepPassphrase(passphrase.clone());
        agent.stacks.change(request).await.map(drop)
    };
    keep.retry(RETRIES).sleep(Timer::after).await
}

async fn deploy_all(
    shared: &Shared,
    flags: &Flags,
    agent: &Agent,
    failures: &mut Vec<String>,
) -> Result<()> {
    let record = shared.progress.get();
    let Stage::Deploy {
        passphrase,
        handled,
    } = record.stage
    else {
        return Ok(());
    };
    let Some(founded) = record.founded else {
        return Ok(());
    };
    if let Some(passphrase) = passphrase.as_ref().filter(|_| is_in(agent, &founded))
        && let Err(error) = keep_passphrase(agent, passphrase).await
    {
        failures.push(format!(
            "the swarm does not keep the bundles' passphrase: {error}; run \"skep swarm update --bundle-passphrase-file FILE\""
        ));
    }
    let dir = shared.dir.clone();
    // A directory that is not there now must not count as one without bundles.
    std::fs::metadata(&dir).map_err(|e| disk::io_error("read", &dir, &e))?;
    let mut bundles = unblock(move || bundles::bundles_in(&dir)).await;
    bundles.retain(|path| !handled.contains(&file_name(path)));
    if !bundles.is_empty() {
        wait_for_members(agent).await;
    }
    for bundle in bundles {
        if let Err(error) = deploy(flags, agent, &founded, &bundle, passphrase.as_deref()).await {
            failures.push(format!(
                "{} is not deployed: {error}; deploy it with \"skep bundle deploy\"",
                bundle.display()
            ));
            shared
                .problems
                .set_all(Topic::Deploy, failures.clone())
                .await;
        }
        let mark = |record: &mut Record| {
            if let Stage::Deploy { handled, .. } = &mut record.stage {
                handled.push(file_name(&bundle));
            }
        };
        shared.progress.update(mark).await?;
    }
    shared
        .progress
        .update(|record| record.stage = Stage::Done)
        .await
}

async fn wait_for_members(agent: &Agent) {
    let started = Instant::now();
    let mut nodes = 0;
    let mut changed = started;
    while changed.elapsed() < QUIET_TIME && started.elapsed() < QUIET_WAIT_MAX {
        let count = agent.engine.view(|view| view.state().nodes().count());
        let count = count.await;
        if count != nodes {
            nodes = count;
            changed = Instant::now();
        }
        Timer::after(POLL_INTERVAL).await;
    }
}

/// Deploys one bundle. Does nothing if this node has left the swarm.
async fn deploy(
    flags: &Flags,
    agent: &Agent,
    founded: &Founded,
    bundle: &Path,
    passphrase: Option<&str>,
) -> Result<()> {
    let with_leader = || async {
        while is_in(agent, founded) {
            if let Leadership::Local | Leadership::Remote(_) = agent.swarm.leader().await {
                return attempt(flags, agent, bundle, passphrase).await;
            }
            Timer::after(LEADER_POLL_INTERVAL).await;
        }
        Ok(())
    };
    with_leader.retry(RETRIES).sleep(Timer::after).await
}

async fn attempt(
    flags: &Flags,
    agent: &Agent,
    bundle: &Path,
    passphrase: Option<&str>,
) -> Result<()> {
    let no_socket = || Error::invalid("the agent has no unix:// address in --host");
    let api = OwnSocket::new(flags).ok_or_else(no_socket)?;
    let mut request = bundles::unattended(bundle, Step::Accepted);
    if let Some(passphrase) = passphrase {
        request.passphrases = Passphrase::new(passphrase.as_bytes()).forms();
    }
    let path = bundle.to_owned();
    let outcome = unblock(move || Rollout::start(&api, &path, request)?.verdict()).await;
    let outcome = outcome.map_err(|failure| failure.message);
    bundles::report(&agent.events, bundle, &outcome);
    let one_line = |text: String| text.split_whitespace().collect::<Vec<_>>().join(" ");
    outcome
        .map(drop)
        .map_err(|text| Error::internal(one_line(text)))
}
