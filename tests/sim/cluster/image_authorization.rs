//! Scenarios in which workers request images from another worker, which runs the real decisions of
//! `skep_control::distribution::authorization` against the managers' engines.

use super::Cluster;
use super::agent::Fleet;
use super::node::id;
use super::operators::Subject;
use crate::replay::run_seeds;
use crate::single_node::random_spec;
use skep_control::distribution::authorization::{
    APPROVAL_TTL_MS, ApprovalCache, Authorizer, Entitlement, Verdict,
};
use skep_control::engine::Request;
use skep_model::{Millis, WORKER_ACCESS_LABEL};
use std::collections::BTreeMap;

/// One service runs each image, and has its name.
const IMAGES: [&str; 3] = ["web", "db", "cache"];
/// The worker that serves the images, and those that request them.
const SERVER: usize = 3;
const WORKERS: [usize; 2] = [4, 5];

/// Returns whether the server, whose cache is `cache`, serves `image` to `worker`.
fn is_served(cluster: &Cluster, cache: &mut ApprovalCache, worker: usize, image: &str) -> bool {
    let now = Millis(cluster.now);
    let peer = cluster.nodes[worker].peer().expect("it is a member");
    if cache.allows(now, &peer, image) {
        return true;
    }
    let mut verdict = Verdict::default();
    let reachable = (0..cluster.nodes.len()).filter(|n| cluster.can_communicate(SERVER, *n));
    for view in reachable.filter_map(|n| cluster.view_of(n)) {
        if let Some(entitlement) = Entitlement::read(view, &id(worker), str::to_owned) {
            let authorizer = Authorizer::<String>::default();
            verdict.add(authorizer.authorize(&entitlement, vec![image.to_owned()]));
        }
    }
    let access = cluster.view_of(SERVER).expect("it runs").worker_access();
    cache.decide(now, &peer.node, image, verdict, access)
}

#[test]
fn a_worker_is_authorized_for_exactly_the_images_of_its_tasks() {
    run_seeds("a_worker_is_authorized", 4, |seed| {
        let mut fleet = Fleet::new(seed, 3, 3);
        let leader = fleet.leader();
        let cluster = &mut fleet.cluster;
        for image in IMAGES {
            let spec = Box::new(random_spec(image, 6, image, &mut cluster.rng));
            let subject = Subject::Service(image.into(), Some(spec.clone()));
            let response = cluster.request(leader, Request::ServiceCreate(spec), subject);
            assert!(response.is_some(), "{image} was not created");
        }
        let mut cache = ApprovalCache::default();
        let mut last_used = BTreeMap::new();
        let mut denials = 0;
        for round in 0..8 {
            let leader = fleet.leader();
            let replicas = fleet.cluster.rng.below(4);
            fleet.cluster.scale(leader, IMAGES[round % 3], replicas);
            fleet.survive_fault(&|_| {});
            let cluster = &fleet.cluster;
            for (worker, image) in WORKERS.into_iter().flat_map(|n| IMAGES.map(|it| (n, it))) {
                let mut running = cluster.nodes[worker].executor.running();
                let is_used = running.any(|(_, container)| container.image == image);
                let is_approved = is_served(cluster, &mut ApprovalCache::default(), worker, image);
                assert_eq!(is_approved, is_used, "{image} on {worker}");
                if is_used {
                    last_used.insert((worker, image), cluster.now);
                }
                // A cached approval outlives the task by less than its TTL.
                let used_at = last_used.get(&(worker, image));
                let is_recent = used_at.is_some_and(|at| cluster.now - at < APPROVAL_TTL_MS);
                if is_served(cluster, &mut cache, worker, image) {
                    assert!(is_recent, "{worker} still gets {image}")
                } else {
                    assert!(!is_used, "{worker} does not get {image}")
                }
                denials += u32::from(!is_approved);
            }
        }
        assert!(denials > 0 && !last_used.is_empty(), "both cases occur");
    });
}

#[test]
fn without_managers_a_worker_is_served_unless_its_access_is_restricted() {
    for (access, expected) in [("full", true), ("read", false), ("none", false)] {
        let mut fleet = Fleet::new(1, 3, 3);
        let leader = fleet.leader();
        fleet.cluster.change_swarm(leader, false, |spec| {
            spec.labels
                .insert(WORKER_ACCESS_LABEL.into(), access.into());
        });
        fleet.run(5_000, &|_| {});
        let cache = &mut ApprovalCache::default();
        assert!(!is_served(&fleet.cluster, cache, WORKERS[0], "web"));
        (0..3).for_each(|manager| fleet.switch_off(manager));
        fleet.run(30_000, &|_| {});
        let is_allowed = is_served(&fleet.cluster, cache, WORKERS[0], "web");
        assert_eq!(is_allowed, expected, "with {access} access");
    }
}
