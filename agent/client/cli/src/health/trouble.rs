//! Gathers what `status` and the dashboard say about a fleet's health.

use super::findings::{Finding, Findings, Severity};
use super::{addresses, advice, agent, nodes};
use crate::render::clock::describe_skew;
use skep_client::{Client, RequestResult};
use skep_types::condition::{AgentWarning, Conditions, Topic};
use skep_types::node::Node;

pub(crate) struct Trouble {
    pub(crate) judgement: Conditions,
    /// The answering agent's own words on its faults.
    pub(crate) details: Vec<Finding>,
    /// What is worth knowing, although nothing has failed.
    pub(crate) advice: Vec<Finding>,
}

/// `all_nodes` is empty if no leader has listed them.
pub(crate) fn survey(client: &Client, all_nodes: &[Node]) -> RequestResult<Trouble> {
    let mut findings = Findings {
        judgement: client.conditions()?,
        ..Findings::default()
    };
    let skew = describe_skew();
    let info = client.info_with_topics()?;
    let (hints, faults) = agent::notable_warnings(&info)
        .into_iter()
        .partition(|warning| matches!(warning.topic, Topic::Setup | Topic::RepairedFile));
    let add_warnings = |findings: &mut Findings, warnings: Vec<AgentWarning>| {
        for AgentWarning { topic, text } in warnings {
            let text = format!("{}{text}", topic.prefix());
            findings.add(Severity::Warning, &info.name, &text);
        }
    };
    // Without a leader, each further request would only wait for one.
    let has_leader = !all_nodes.is_empty();

    add_warnings(&mut findings, faults);
    let details = findings.take_failed();

    if let Some(text) = skew.or_else(|| nodes::describe_unset_clocks(all_nodes)) {
        findings.add(Severity::Warning, "clock", &text);
    }
    add_warnings(&mut findings, hints);
    if has_leader {
        addresses::check(&mut findings, client, Severity::Warning);
        advice::check(&mut findings, client, &info.swarm, all_nodes);
    }
    Ok(Trouble {
        details,
        advice: findings.take_failed(),
        judgement: findings.judgement,
    })
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_client::scripted::{Fault, Reply, Request, Script, ScriptedNode};
    use skep_model::UpgradeProgress;
    use skep_types::upgrade::UpgradeState;

    /// A leader with a halted upgrade, a board in its turn of an OS update, and no backup.
    struct Leader;

    impl Script for Leader {
        fn answer(&mut self, request: &Request) -> Reply {
            let rollout = |state: UpgradeState, progress: UpgradeProgress| json!({"State": state, "Nodes": [{"Hostname": "pi2", "Progress": progress}]});
            let body = match request.path.as_str() {
                "/skep/v1/conditions" => json!({}),
                "/info" => json!({"Warnings": ["WARNING: No swap limit support"]}),
                "/skep/v1/upgrade" => rollout(
                    UpgradeState::Halted,
                    UpgradeProgress::Failed("no room".into()),
                ),
                "/skep/v1/os/update" => rollout(UpgradeState::Running, UpgradeProgress::Trying),
                "/skep/v1/swarm/backup/latest" => json!({"NeedsVolumes": true}),
                _ => return Reply::error(404, "page not found"),
            };
            Reply::json(&body)
        }
    }

    fn survey_of(leader: &ScriptedNode<Leader>) -> RequestResult<Trouble> {
        let node = json!({"Status": {"State": "ready", "Message": "two hosts have its key"}});
        survey(&leader.client(), &[skep_types::decode(node).unwrap()])
    }

    fn subjects(findings: &[Finding]) -> Vec<&str> {
        findings
            .iter()
            .map(|finding| finding.subject.as_str())
            .collect()
    }

    #[test]
    fn the_client_only_advises_and_leaves_the_judgement_to_the_leader() {
        let trouble = survey_of(&ScriptedNode::start(Leader)).unwrap();
        assert!(trouble.details.is_empty());
        assert_eq!(subjects(&trouble.advice), ["backup", "os"]);
        assert!(trouble.advice[1].text.starts_with("pi2 has its turn"));
    }

    #[test]
    fn no_failed_request_passes_for_health() {
        let leader = ScriptedNode::start(Leader);
        survey_of(&leader).unwrap();
        for (index, request) in leader.requests().iter().enumerate() {
            leader.fail(leader.requests().len() + index, Fault::Error);
            if let Ok(Trouble {
                details, advice, ..
            }) = survey_of(&leader)
            {
                let mut all = details.iter().chain(&advice);
                let is_named = all.any(|finding| finding.text.contains("scripted fault"));
                assert!(is_named, "{}", request.path);
            }
        }
    }
}
