//! Drives a stored rollout while this node is the leader: sends each node whose turn it is its order,
//! and stores what `skep_control::upgrade` makes of the answers. An upgrade of the agents and an OS
//! update each have a [`Driver`].

use super::Upgrader;
use skep_base::clock::monotonic;
use skep_base::error::Result;
use skep_base::threads::spawn;
use skep_control::distribution::authorization::Grant;
use skep_control::engine::{Contact, Request, View};
use skep_control::request::UpgradeRequest;
use skep_control::upgrade::{Answer, Rollout};
use skep_model::{Millis, NodeId, Upgrade, UpgradeNodes, UpgradeOrder, UpgradeReport};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time between two rounds while it is some node's turn.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two rounds while the rollout waits for nodes to return, or for the other rollout.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// Where one kind of rollout is stored, and what its orders are.
pub(crate) trait Driver: Clone + Send + Sync + 'static {
    type Rollout: Send + Sync + 'static;
    type Order: Send + 'static;

    /// Returns the version of its record, or 0 if there is none.
    fn version(view: View<'_>) -> u64;
    fn read(view: View<'_>) -> Option<Self::Rollout>;
    fn stored(rollout: &Self::Rollout) -> &Upgrade;
    fn orders(rollout: &Self::Rollout) -> Vec<(NodeId, Self::Order)>;
    /// The nodes have given the same answers for `unchanged_ms`.
    fn advance(
        rollout: &Self::Rollout,
        answers: &BTreeMap<NodeId, Answer>,
        unchanged_ms: u64,
    ) -> Option<UpgradeNodes>;
    fn store(rollout: &Self::Rollout, version: u64, nodes: UpgradeNodes) -> Request;
    /// `to` is `None` for this node.
    fn deliver(
        &self,
        to: Option<Contact>,
        order: Self::Order,
    ) -> impl Future<Output = Result<UpgradeReport>> + Send;
}

impl Driver for Arc<Upgrader> {
    type Rollout = Rollout;
    type Order = UpgradeOrder;

    fn version(view: View<'_>) -> u64 {
        view.state().upgrade_version()
    }

    fn read(view: View<'_>) -> Option<Rollout> {
        Rollout::read(view)
    }

    fn stored(rollout: &Rollout) -> &Upgrade {
        &rollout.upgrade
    }

    fn orders(rollout: &Rollout) -> Vec<(NodeId, UpgradeOrder)> {
        rollout.orders()
    }

    fn advance(
        rollout: &Rollout,
        answers: &BTreeMap<NodeId, Answer>,
        _unchanged_ms: u64,
    ) -> Option<UpgradeNodes> {
        rollout.advance(answers)
    }

    fn store(_rollout: &Rollout, version: u64, nodes: UpgradeNodes) -> Request {
        Request::Upgrade(Box::new(UpgradeRequest::Advance { version, nodes }))
    }

    async fn deliver(&self, to: Option<Contact>, order: UpgradeOrder) -> Result<UpgradeReport> {
        match to {
            Some(contact) => skep_api::send_upgrade_order(&self.peers, &contact, &order).await,
            None => Ok(self.obey(order).await),
        }
    }
}

/// What the leader holds for a node during its turn.
struct Turn {
    /// When the node last answered, or when this leader first asked.
    answered: Millis,
    /// They let the node download the archives.
    _grants: Vec<Grant>,
}

fn read<D: Driver>(view: View<'_>) -> Option<(u64, D::Rollout)> {
    let rollout = view.is_leader().then(|| D::read(view))??;
    Some((D::version(view), rollout))
}

/// Never returns.
pub(crate) async fn run<D: Driver>(upgrader: Arc<Upgrader>, driver: D) {
    // The version of a rollout that only a request can set in motion again. 0 means no rollout.
    let mut resting = 0;
    loop {
        let is_due =
            move |view: View<'_>| (view.is_leader() && D::version(view) != resting).then_some(());
        upgrader.engine.wait_for(is_due).await;
        resting = Box::pin(drive(&upgrader, &driver)).await.unwrap_or(0);
        smol::Timer::after(ROUND_INTERVAL).await;
    }
}

/// Runs rounds until the rollout rests, and returns its version. Returns `None` if this node is no
/// longer the leader, or cannot read the rollout.
async fn drive<D: Driver>(upgrader: &Arc<Upgrader>, driver: &D) -> Option<u64> {
    let mut turns = BTreeMap::new();
    let mut last_answers = BTreeMap::new();
    let mut changed_at = monotonic();
    loop {
        let (version, rollout) = upgrader.engine.view(read::<D>).await?;
        let upgrade = D::stored(&rollout);
        let answers = ask_all(upgrader, driver, &rollout, &mut turns).await;
        if answers != last_answers {
            last_answers.clone_from(&answers);
            changed_at = monotonic();
        }
        // The members may have changed while the nodes were asked.
        let (latest, current) = upgrader.engine.view(read::<D>).await?;
        if latest != version {
            continue;
        }
        if let Some(nodes) = D::advance(&current, &answers, monotonic().since(changed_at)) {
            match upgrader
                .engine
                .request(D::store(&current, version, nodes))
                .await
            {
                Ok(_) => continue,
                Err(error) => log::warn!("the rollout's progress is not stored: {error}"),
            }
        } else if !upgrade.is_active() && (upgrade.is_over() || upgrade.is_halted()) {
            return Some(version);
        }
        let interval = if upgrade.is_active() {
            ROUND_INTERVAL
        } else {
            WAITING_INTERVAL
        };
        smol::Timer::after(interval).await;
    }
}

async fn ask_all<D: Driver>(
    upgrader: &Arc<Upgrader>,
    driver: &D,
    rollout: &D::Rollout,
    turns: &mut BTreeMap<NodeId, Turn>,
) -> BTreeMap<NodeId, Answer> {
    let orders = D::orders(rollout);
    turns.retain(|id, _| orders.iter().any(|(to, _)| to == id));
    let mut requests = Vec::new();
    for (to, order) in orders {
        let archives = D::stored(rollout).spec.archives.iter();
        let grants = archives.map(|archive| upgrader.image_sharing.grant(&to, &archive.digest));
        let turn = Turn {
            answered: turns.get(&to).map_or_else(monotonic, |turn| turn.answered),
            _grants: grants.collect(),
        };
        turns.insert(to.clone(), turn);
        requests.push((
            to.clone(),
            spawn(ask(upgrader.clone(), driver.clone(), to, order)),
        ));
    }
    let mut answers = BTreeMap::new();
    for (from, request) in requests {
        let report = request.await;
        let Some(turn) = turns.get_mut(&from) else {
            continue;
        };
        if report.is_some() {
            turn.answered = monotonic();
        }
        let silent = Answer::Silent(monotonic().since(turn.answered));
        answers.insert(from, report.map_or(silent, Answer::Report));
    }
    answers
}

async fn ask<D: Driver>(
    upgrader: Arc<Upgrader>,
    driver: D,
    to: NodeId,
    order: D::Order,
) -> Option<UpgradeReport> {
    let locate = move |view: View<'_>| (view.node_id() == Some(&to), view.contact(&to));
    let contact = match upgrader.engine.view(locate).await {
        (true, _) => None,
        (false, contact) => Some(contact?),
    };
    let report = driver.deliver(contact, order).await;
    report
        .inspect_err(|error| log::debug!("no report about the rollout: {error}"))
        .ok()
}
