//! Drives the stored upgrade while this node is the leader: sends each node whose turn it is its
//! order, and stores what `skep_control::upgrade::Rollout` makes of the answers.

use super::Upgrader;
use skep_base::clock::monotonic;
use skep_base::threads::spawn;
use skep_control::distribution::authorization::Grant;
use skep_control::engine::{Operation, View};
use skep_control::model::{Millis, NodeId, UpgradeOrder, UpgradeReport};
use skep_control::request::UpgradeRequest;
use skep_control::upgrade::{Answer, Rollout};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Time between two rounds while it is some node's turn.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two rounds while the upgrade waits for nodes to return.
const WAITING_INTERVAL: Duration = Duration::from_secs(5);

/// What the leader holds for a node during its turn.
struct Turn {
    /// When the node last answered, or when this leader first asked.
    answered: Millis,
    /// They let the node download the archives.
    _grants: Vec<Grant>,
}

fn read(view: View<'_>) -> Option<(u64, Rollout)> {
    let rollout = view.is_leader().then(|| Rollout::read(view))??;
    Some((view.state().upgrade_version(), rollout))
}

/// Never returns.
pub(super) async fn run(upgrader: Arc<Upgrader>) {
    // The version of an upgrade that only a request can set in motion again. 0 means no upgrade.
    let mut resting = 0;
    loop {
        let is_due = move |view: View<'_>| {
            (view.is_leader() && view.state().upgrade_version() != resting).then_some(())
        };
        upgrader.engine.wait_for(is_due).await;
        resting = drive(&upgrader).await.unwrap_or(0);
        smol::Timer::after(ROUND_INTERVAL).await;
    }
}

/// Runs rounds until the upgrade rests, and returns its version. Returns `None` if this node is no
/// longer the leader, or cannot read the upgrade.
async fn drive(upgrader: &Arc<Upgrader>) -> Option<u64> {
    let mut turns = BTreeMap::new();
    loop {
        let (version, rollout) = upgrader.engine.view(read).await?;
        let upgrade = &rollout.upgrade;
        let answers = ask_all(upgrader, &rollout, &mut turns).await;
        // The members may have changed while the nodes were asked.
        let (latest, current) = upgrader.engine.view(read).await?;
        if latest != version {
            continue;
        }
        if let Some(nodes) = current.advance(&answers) {
            let request = Box::new(UpgradeRequest::Advance { version, nodes });
            match upgrader.engine.request(Operation::Upgrade(request)).await {
                Ok(_) => continue,
                Err(error) => log::warn!("the upgrade's progress is not stored: {error}"),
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

async fn ask_all(
    upgrader: &Arc<Upgrader>,
    rollout: &Rollout,
    turns: &mut BTreeMap<NodeId, Turn>,
) -> BTreeMap<NodeId, Answer> {
    let orders = rollout.orders();
    turns.retain(|id, _| orders.iter().any(|(to, _)| to == id));
    let mut requests = Vec::new();
    for (to, order) in orders {
        let archives = order.spec.archives.iter();
        let grants = archives.map(|it| upgrader.image_sharing.grant(&to, &it.digest));
        let turn = Turn {
            answered: turns.get(&to).map_or_else(monotonic, |turn| turn.answered),
            _grants: grants.collect(),
        };
        turns.insert(to.clone(), turn);
        requests.push((to.clone(), spawn(ask(upgrader.clone(), to, order))));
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

async fn ask(upgrader: Arc<Upgrader>, to: NodeId, order: UpgradeOrder) -> Option<UpgradeReport> {
    let locate = move |view: View<'_>| (view.node_id() == Some(&to), view.contact(&to));
    let contact = match upgrader.engine.view(locate).await {
        (true, _) => return Some(upgrader.obey(order).await),
        (false, contact) => contact?,
    };
    let report = skep_api::send_upgrade_order(&upgrader.peers, &contact, &order).await;
    report
        .inspect_err(|error| log::debug!("no report about the upgrade: {error}"))
        .ok()
}
