//! Checks that nodes that were offline during a root CA rotation rejoin automatically.

use skep_tests::{Cluster, until};

/// One manager and one worker are offline during two rotations, so they do not know the CA that
/// issued their peers' certificates.
#[test]
fn nodes_offline_during_root_rotations_rejoin() {
    let mut cluster = Cluster::of(3, 2);
    let ids: Vec<String> = (0..5).map(|number| cluster.id_of(number)).collect();
    let before = root(&cluster, 0);
    let manager = (cluster.leader() + 1) % 3;
    let away = [manager, 4];
    let there: Vec<usize> = (0..5).filter(|number| !away.contains(number)).collect();
    for number in away {
        cluster[number].stop_agent();
    }
    for _ in 0..2 {
        let rotate = ["swarm", "ca", "--rotate", "--detach", "--quiet"];
        let asked = cluster.leader_but(&[manager]);
        until("the rotation begins", || {
            (cluster[asked].docker(&rotate).code == 0).then_some(())
        });
        has_new_root(&cluster, &there);
    }
    // Restart the leader to check that it has persisted the cross-signed certificates that it
    // presents with its own.
    let again = cluster.leader_but(&[manager]);
    cluster[again].stop_agent();
    cluster[again].start_agent();
    let leader = cluster.leader_but(&[manager]);
    cluster.sees(leader, again, "back", |node| node.status == "Ready");
    let roots = root(&cluster, leader).matches("BEGIN CERTIFICATE").count();
    assert_eq!(roots, 3, "the rotation waits for who is away");

    for number in away {
        cluster[number].start_agent();
        cluster.sees(leader, number, "ready", |node| node.status == "Ready");
    }
    cluster.sees(leader, manager, "reachable", |node| node.is_reachable());
    has_new_root(&cluster, &[0, 1, 2, 3, 4]);
    until("the old roots are dropped", || {
        let told = cluster[manager].docker(&["swarm", "ca"]);
        let is_one = told.out.matches("BEGIN CERTIFICATE").count() == 1;
        (is_one && told.ok() != before).then_some(())
    });
    let now: Vec<String> = (0..5).map(|number| cluster.id_of(number)).collect();
    assert_eq!(now, ids, "the same nodes");
}

fn root(cluster: &Cluster, number: usize) -> String {
    cluster[number].docker(&["swarm", "ca"]).ok().to_owned()
}

/// Waits until exactly these nodes have a certificate from the current root CA.
pub(crate) fn has_new_root(cluster: &Cluster, numbers: &[usize]) {
    let names = numbers.iter().map(|number| cluster[*number].hostname());
    let wanted: Vec<&str> = names.collect();
    let format = ["node", "ls", "--format", "{{.TLSStatus}}|{{.Hostname}}"];
    until("they have certificates of the new root", || {
        let told = cluster[numbers[0]].docker(&format);
        if told.code != 0 {
            return None;
        }
        let lines = told.lines();
        let ready = lines.iter().filter_map(|line| line.strip_prefix("Ready|"));
        let mut ready: Vec<&str> = ready.collect();
        ready.sort_unstable();
        (ready == wanted).then_some(())
    });
}
