//! Reads what the poller needs to know of the swarm, and completes its reports.

use super::{SiteLeadership, diagnosis, inventories, record_version};
use skep_base::clock;
use skep_base::error::{Error, Result};
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_control::engine::View;
use skep_control::stack;
use skep_images::release::OWN_ARCHITECTURE;
use skep_model::os::OsUpdate;
use skep_model::site::{Board, KeyPair, Report, Site};
use skep_site_control::Facts;
use std::collections::BTreeSet;

/// The most conditions in a report. The worst come first.
const CONDITIONS_MAX: usize = 8;

/// The large parts of a report, which it has only when the owner is waiting for them.
#[derive(Clone, Copy, Default)]
pub(super) struct Extras {
    pub(super) diagnosis: bool,
    pub(super) outputs: bool,
}

/// The site and its swarm at one instant.
pub(super) struct Snapshot {
    pub(super) site: Site,
    pub(super) pair: KeyPair,
    /// Of the site's record.
    pub(super) version: u64,
    pub(super) term: u64,
    pub(super) facts: Facts,
}

impl Snapshot {
    /// Returns `None` unless this node leads a site.
    pub(super) async fn take(leadership: &SiteLeadership) -> Option<Self> {
        let mut snapshot = leadership.engine.view(Self::read).await?;
        let blobs = leadership.blobs.clone();
        let run_dir = leadership.run_dir.clone();
        let complete = move || {
            snapshot.facts.blobs = blobs.tidy(&snapshot.site);
            let now = skep_executor::now().seconds();
            let is_set = now >= clock::TIME_MIN && !clock::is_restored(&run_dir);
            snapshot.facts.wall = is_set.then_some(now);
            snapshot
        };
        Some(unblock(complete).await)
    }

    fn read(view: View<'_>) -> Option<Self> {
        let state = view.state();
        let site: Site = state.record("").filter(|_| view.is_leader())?;
        let name = site
            .order
            .deployment
            .as_ref()
            .map_or("", |deployment| &deployment.stack);
        let services = stack::progress(view, name);
        let history = state.record(name).filter(|_| !services.is_empty());
        let facts = Facts {
            now: clock::monotonic(),
            history: history.unwrap_or_default(),
            services,
            is_changed_by_hand: stack::is_changed_by_hand(state, name)
                || stack::is_stopped_by_hand(state, name),
            awaits_data: skep_control::nightly::awaits_data(state),
            upgrade: state.record(""),
            os: state.record::<OsUpdate>("").map(|update| update.rollout),
            architectures: architectures(view),
            swarm: view
                .cluster_id()
                .map(ToString::to_string)
                .unwrap_or_default(),
            ..Facts::default()
        };
        Some(Self {
            version: record_version(view),
            term: view.log_position().term,
            pair: state.record("").unwrap_or_default(),
            site,
            facts,
        })
    }

    /// Returns the file of a new report.
    pub(super) async fn report(
        &self,
        leadership: &SiteLeadership,
        extras: Extras,
    ) -> Result<Vec<u8>> {
        let report = leadership.with_poller(self, |poller| poller.report(&self.site, &self.facts));
        let health = crate::health::report(&leadership.health, false).await;
        let mut conditions = health.map(|health| health.conditions).unwrap_or_default();
        conditions.sort_by_key(|condition| condition.severity);
        conditions.truncate(CONDITIONS_MAX);
        let deployment = self.site.order.deployment.as_ref();
        let stack = deployment.map(|own| own.stack.clone()).unwrap_or_default();
        let has_data = move |view: View<'_>| stack::has_data(view.state(), &stack);
        let has_twin = lock(&leadership.memory).twin_reports > 0;
        let mut report = Report {
            has_data: leadership.engine.view(has_data).await,
            has_twin,
            term: self.term,
            time: self.facts.wall.filter(|_| clock::is_synchronized()),
            conditions,
            boards: inventories::add_to(leadership, leadership.engine.view(boards).await).await,
            ..report
        };
        if extras.outputs {
            report.commands.clone_from(&self.site.commands);
        }
        if extras.diagnosis {
            report.diagnosis = Some(diagnosis::run(leadership, self).await);
        }
        skep_channel::seal_own_report(&self.site, &self.pair, report).map_err(Error::internal)
    }
}

fn boards(view: View<'_>) -> Vec<Board> {
    let board = |node: &skep_model::Node| Board {
        name: node.description.hostname.clone(),
        version: node.description.engine.engine_version.clone(),
        is_up: view.node_id() == Some(&node.id) || view.is_up(&node.id),
        platform: format!(
            "{}/{}",
            node.description.platform.os, node.description.platform.architecture
        ),
        os: None,
    };
    view.state().nodes().map(board).collect()
}

/// A node states only its kernel's machine, and a 64-bit kernel may run a 32-bit system. So boards
/// with the leader's machine are taken to have the leader's architecture.
fn architectures(view: View<'_>) -> BTreeSet<String> {
    let machine_of = |node: &skep_model::Node| node.description.platform.architecture.clone();
    let own = view
        .node_id()
        .and_then(|id| view.state().node(id))
        .map(machine_of);
    let names = view
        .state()
        .nodes()
        .map(machine_of)
        .map(|machine| match machine.as_str() {
            _ if Some(&machine) == own.as_ref() => OWN_ARCHITECTURE,
            "aarch64" => "arm64",
            "x86_64" => "amd64",
            _ => "armhf",
        });
    names.map(str::to_owned).collect()
}
