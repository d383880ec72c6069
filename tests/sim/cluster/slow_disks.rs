//! Slow fsyncs cause no election and mark no node down, and a leader with a dead disk gives way.

use super::Cluster;
use super::operators::Subject;
use super::wifi::cluster_with_service;
use crate::replay;
use crate::single_node::random_spec;
use skep_control::engine::{Input, Request};

fn change(cluster: &mut Cluster, name: &str) -> Request {
    Request::ServiceCreate(Box::new(random_spec(name, 0, "ok", &mut cluster.rng)))
}

#[test]
fn slow_fsyncs_cause_no_election() {
    replay::run_seeds("slow_fsyncs_cause_no_election", 4, |seed| {
        for (on_leader, on_others) in [(true, false), (false, true), (true, true)] {
            let mut cluster = cluster_with_service(seed, [3, 5][seed as usize % 2], 1);
            let leader = cluster.leader().expect("a leader exists without faults");
            let before = cluster.containers();
            // A write may wait for an fsync of each log.
            for ms in [2_000 + cluster.rng.below(28_000), 60_000] {
                for (n, node) in cluster.nodes.iter_mut().enumerate() {
                    node.fsync_ms = ms * u64::from(if n == leader { on_leader } else { on_others });
                }
                let name = format!("after{ms}");
                let request = change(&mut cluster, &name);
                assert!(
                    cluster
                        .request_within(leader, request, Subject::Other, 100)
                        .is_none()
                );
                let read = cluster.request_within(leader, Request::Barrier, Subject::Other, 1_500);
                assert!(
                    matches!(read, Some(Ok(_))),
                    "a read waits for the disk: {read:?}"
                );
                for _ in 0..ms / 100 + 20 {
                    cluster.run(100);
                    assert_eq!(cluster.leader(), Some(leader));
                    let view = cluster.view_of(leader).expect("it runs");
                    assert!(view.said().all(|(_, is_up, _)| is_up));
                }
                let view = cluster.view_of(leader).expect("it runs");
                assert!(view.state().service_named(&name).is_some());
            }
            assert_eq!(cluster.containers(), before, "a task was replaced");
        }
    });
}

#[test]
fn a_leader_with_a_dead_disk_gives_way() {
    replay::run_seeds("a_leader_with_a_dead_disk_gives_way", 4, |seed| {
        for (error, within_ms) in [(None, 80_000), (Some("input/output error"), 9_000)] {
            let mut cluster = cluster_with_service(seed, 3, 0);
            let old = cluster.leader().expect("a leader exists without faults");
            cluster.nodes[old].fsync_ms = 3_600_000;
            let request = change(&mut cluster, "first");
            cluster.request_within(old, request, Subject::Other, 100);
            cluster.input(old, Input::DiskError(error.map(Into::into)));
            cluster.run(within_ms);
            let new = cluster.leader().expect("another manager leads");
            assert_ne!(new, old);
            let request = change(&mut cluster, "second");
            cluster.write_via(new, &request);
        }
    });
}
