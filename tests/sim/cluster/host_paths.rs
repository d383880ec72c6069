//! Whichever node fails and when, a directory is created on one node, and its tasks go only there.

use super::Cluster;
use super::node::id;
use super::wifi::cluster_with_service;
use crate::replay;
use crate::single_node::random_spec;
use skep_control::engine::{Input, Request};
use skep_model::{CREATE_DIRS_LABEL, Mount, PathInventory, PathState};
use std::collections::BTreeMap;

/// Each path is also the name of its services.
const PATHS: [&str; 4] = ["/a", "/b", "/c", "/d"];
const STEP_MS: u64 = 100;

/// The node that has created each path.
type Holders = BTreeMap<String, usize>;

fn create(cluster: &mut Cluster, name: &str, path: &str) {
    let mut spec = random_spec(name, 1, "ok", &mut cluster.rng);
    spec.labels.insert(CREATE_DIRS_LABEL.into(), path.into());
    spec.task_template.container_spec.mounts = vec![Mount {
        kind: "bind".into(),
        source: path.into(),
        target: path.into(),
        ..Mount::default()
    }];
    let leader = cluster.wait_for_leader();
    cluster.write_via(leader, &Request::ServiceCreate(Box::new(spec)));
}

/// Lets time pass, while nodes answer their queries at random times.
fn run(cluster: &mut Cluster, holders: &mut Holders, ms: u64) {
    for _ in 0..ms / STEP_MS {
        cluster.run(STEP_MS);
        let n = cluster.rng.below(cluster.nodes.len() as u64) as usize;
        let Some(view) = cluster.view_of(n) else {
            continue;
        };
        let mut answers = PathInventory::new();
        for query in view.path_queries() {
            if query.creates {
                assert_eq!(
                    *holders.entry(query.path.clone()).or_insert(n),
                    n,
                    "a second {}",
                    query.path
                );
            }
            let found = if holders.get(&query.path) == Some(&n) {
                PathState::Present
            } else {
                PathState::Missing {
                    is_on_disk: false,
                    parents: 1,
                }
            };
            answers.insert(query.path, (query.round, found));
        }
        cluster.input(n, Input::Paths(answers));
    }
}

#[test]
fn a_directory_is_created_on_one_node() {
    replay::run_seeds("a_directory_is_created_on_one_node", 6, |seed| {
        let mut cluster = cluster_with_service(seed, 3, 1);
        let mut holders = Holders::new();
        for path in PATHS {
            let names = [1, 2].map(|number| format!("{}{number}", &path[1..]));
            names
                .iter()
                .for_each(|name| create(&mut cluster, name, path));
            let delay_ms = cluster.rng.below(2_500);
            run(&mut cluster, &mut holders, delay_ms);
            let n = holders
                .get(path)
                .copied()
                .unwrap_or(cluster.rng.below(4) as usize);
            cluster.nodes[n].is_kept_off = true;
            cluster.power_off(n);
            run(&mut cluster, &mut holders, 30_000);
            cluster.nodes[n].is_kept_off = false;
            cluster.start(n);
            run(&mut cluster, &mut holders, 30_000);
            let leader = cluster.wait_for_leader();
            let state = cluster.view_of(leader).expect("it runs").state();
            for service in names.map(|name| state.service_named(&name).expect("it exists")) {
                let mut nodes: Vec<_> = state
                    .assignments_of(&service.id)
                    .map(|it| it.node.clone())
                    .collect();
                nodes.dedup();
                assert_eq!(nodes, [Some(id(holders[path]))], "{path}");
            }
        }
    });
}
