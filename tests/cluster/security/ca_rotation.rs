//! Checks that nodes that were offline during a root CA rotation rejoin automatically.

use skep_tests::{Cluster, until};

/// One manager and one worker are offline during two rotations, so they do not know the CA that
/// issued their peers' certificates.
#[test]
fn nodes_offline_during_root_rotations_rejoin() {
    let mut cluster = Cluster::start(3, 2);
    let ids: Vec<String> = (0..5).map(|number| cluster.id_of(number)).collect();
    let before = root_ca(&cluster, 0);
    let manager = (cluster.leader() + 1) % 3;
    let offline = [manager, 4];
    let online: Vec<usize> = (0..5).filter(|number| !offline.contains(number)).collect();
    for number in offline {
        cluster[number].stop_agent();
    }
    for _ in 0..2 {
        let rotate = ["swarm", "ca", "--rotate", "--detach", "--quiet"];
        let via = cluster.leader_except(&[manager]);
        until("the rotation begins", || {
            (cluster[via].docker(&rotate).code == 0).then_some(())
        });
        wait_for_new_root(&cluster, &online);
    }
    // Restart the leader to check that it has persisted the cross-signed certificates that it
    // presents with its own.
    let restarted = cluster.leader_except(&[manager]);
    cluster[restarted].stop_agent();
    cluster[restarted].start_agent();
    let leader = cluster.leader_except(&[manager]);
    cluster.wait_for_node(leader, restarted, "back", |node| node.status == "Ready");
    let roots = root_ca(&cluster, leader)
        .matches("BEGIN CERTIFICATE")
        .count();
    assert_eq!(roots, 3, "the rotation waits for offline nodes");

    for number in offline {
        cluster[number].start_agent();
        cluster.wait_for_node(leader, number, "ready", |node| node.status == "Ready");
    }
    cluster.wait_for_node(leader, manager, "reachable", |node| node.is_reachable());
    wait_for_new_root(&cluster, &[0, 1, 2, 3, 4]);
    until("the old roots are dropped", || {
        let output = cluster[manager].docker(&["swarm", "ca"]);
        let is_one = output.out.matches("BEGIN CERTIFICATE").count() == 1;
        (is_one && output.ok() != before).then_some(())
    });
    let now: Vec<String> = (0..5).map(|number| cluster.id_of(number)).collect();
    assert_eq!(now, ids, "the same nodes");
}

fn root_ca(cluster: &Cluster, number: usize) -> String {
    cluster[number].docker(&["swarm", "ca"]).ok().to_owned()
}

/// Waits until exactly these nodes have a certificate from the current root CA.
pub(crate) fn wait_for_new_root(cluster: &Cluster, numbers: &[usize]) {
    let names = numbers.iter().map(|number| cluster[*number].hostname());
    let expected: Vec<&str> = names.collect();
    let format = ["node", "ls", "--format", "{{.TLSStatus}}|{{.Hostname}}"];
    until("they have certificates of the new root", || {
        let output = cluster[numbers[0]].docker(&format);
        if output.code != 0 {
            return None;
        }
        let lines = output.lines();
        let ready = lines.iter().filter_map(|line| line.strip_prefix("Ready|"));
        let mut ready: Vec<&str> = ready.collect();
        ready.sort_unstable();
        (ready == expected).then_some(())
    });
}
