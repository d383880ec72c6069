//! No step of any node's clock locks a node out.

use crate::fleet::wait_for_nodes;
use skep_tests::{Cluster, within};
use std::time::Duration;

const DAY: i64 = 24 * 3600;
const TIMEOUT: Duration = Duration::from_secs(120);

/// Starts two nodes with their own clocks. The first is a swarm's manager.
fn founder_and_joiner() -> Cluster {
    let mut cluster = Cluster::unjoined(2);
    for number in 0..2 {
        cluster[number].power_off();
        cluster[number].use_own_clock();
        cluster[number].power_on();
    }
    cluster.init();
    cluster
}

#[test]
fn a_node_joins_whichever_clock_has_stepped() {
    for days in [[120, 120], [0, 120], [120, -4000]] {
        let cluster = founder_and_joiner();
        (0..2).for_each(|number| cluster[number].step_clock(days[number] * DAY));
        cluster.join(1, "worker").ok();
        wait_for_nodes(&cluster[1], 2);
        let report = cluster[1].skep(&["doctor"]).out;
        assert_eq!(
            report.contains("120 days behind this node's"),
            days == [0, 120],
            "{days:?}: {report}"
        );
    }
}

#[test]
fn members_reconnect_after_each_step() {
    for role in ["worker", "manager"] {
        let mut cluster = founder_and_joiner();
        cluster.join(1, role).ok();
        wait_for_nodes(&cluster[1], 2);
        for (number, days) in [(1, 120), (0, 400), (0, -4000)] {
            // Only a new connection checks the certificates.
            cluster[1].stop_agent();
            cluster[number].step_clock(days * DAY);
            cluster[1].start_agent();
            let label = format!("--label-add=days={days}");
            within(
                TIMEOUT,
                &format!("the {role} writes after a step of {days} days"),
                || (cluster[1].skep(&["node", "update", &label, "n1"]).code == 0).then_some(()),
            );
        }
    }
}

#[test]
fn a_connected_worker_renews_when_only_the_leaders_clock_steps() {
    let cluster = founder_and_joiner();
    cluster.join(1, "worker").ok();
    wait_for_nodes(&cluster[1], 2);
    cluster[0].step_clock(120 * DAY);
    within(TIMEOUT, "the worker renews", || {
        cluster[1]
            .log()
            .contains("has another certificate")
            .then_some(())
    });
}
