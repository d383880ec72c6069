//! Looks at the rollouts among the boards, whose command may have ended before they did.

use super::findings::{Findings, Severity};
use skep_client::Answer as _;
use skep_client::Client;
use skep_client::routes::upgrades::NodeRollout;
use skep_model::{UpgradeProgress, clean_name};
use skep_types::upgrade::{UpgradeState, UpgradeStatus};

struct Subject {
    rollout: NodeRollout,
    label: &'static str,
    noun: &'static str,
    command: &'static str,
}

const UPGRADE: Subject = Subject {
    rollout: NodeRollout::Upgrade,
    label: "upgrade",
    noun: "upgrade",
    command: "skep swarm upgrade",
};
const OS_UPDATE: Subject = Subject {
    rollout: NodeRollout::OsUpdate,
    label: "os",
    noun: "OS update",
    command: "skep os apply",
};

/// Names a board that a rollout may take off the network.
pub(super) fn check_turns(findings: &mut Findings, client: &Client) {
    for subject in [&UPGRADE, &OS_UPDATE] {
        let status = client.inspect_node_rollout(subject.rollout);
        match status.map(|status| describe_turn(subject, &status)) {
            Ok(Some(text)) => findings.add(Severity::Warning, subject.label, &text),
            Ok(None) => {}
            Err(error) => findings.add_unchecked(subject.label, &error),
        }
    }
}

/// Returns what a list of the boards' systems must add about an update.
pub(crate) fn describe_os_update(client: &Client) -> Option<String> {
    let status = client
        .inspect_node_rollout(OS_UPDATE.rollout)
        .or_unchecked("whether an OS update is halted")?;
    describe_halt(&OS_UPDATE, &status).or_else(|| describe_turn(&OS_UPDATE, &status))
}

fn describe_turn(subject: &Subject, status: &UpgradeStatus) -> Option<String> {
    let Subject { noun, command, .. } = subject;
    let name = first_node(status, |progress| *progress == UpgradeProgress::Trying)?;
    Some(format!(
        "{name} has its turn in the {noun}, and may be down meanwhile: leave it on, and follow \
         that with `{command}`"
    ))
}

fn describe_halt(subject: &Subject, status: &UpgradeStatus) -> Option<String> {
    let Subject { noun, command, .. } = subject;
    if status.state != UpgradeState::Halted {
        return None;
    }
    let name = first_node(status, |progress| {
        matches!(progress, UpgradeProgress::Failed(_))
    });
    let name = name.as_deref().unwrap_or("a board that was removed since");
    Some(format!(
        "the {noun} is halted, because it has failed on {name}: `{command}` shows why, and how \
         to go on"
    ))
}

fn first_node(status: &UpgradeStatus, is_wanted: fn(&UpgradeProgress) -> bool) -> Option<String> {
    let node = status.nodes.iter().find(|node| is_wanted(&node.progress))?;
    Some(clean_name(&node.hostname))
}
