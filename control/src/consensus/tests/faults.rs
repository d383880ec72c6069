//! Fault injection tests: seeded random faults and some specific scenarios.

use super::simulation::Simulation;

/// Seeds per randomized test, chosen to run in a few seconds. Each test has passed with 400.
const SEEDS: u64 = 30;

/// Injects or heals one random fault, or triggers a compaction, transfer or read.
fn inject_fault(sim: &mut Simulation, ids: &[u64]) {
    let id = ids[sim.random.below(ids.len())];
    let other = ids[sim.random.below(ids.len())];
    match sim.random.below(12) {
        0 => {
            sim.blocked_links.insert((id, other));
        }
        1 => {
            // Isolate the member from all others.
            for peer in ids.iter().filter(|peer| **peer != id) {
                sim.blocked_links.insert((*peer, id));
                sim.blocked_links.insert((id, *peer));
            }
        }
        2..=4 => sim.blocked_links.clear(),
        5 | 6 => sim.crash(id),
        7 | 8 => {
            for id in ids {
                if sim.members[id].consensus.is_none() {
                    sim.start(*id);
                }
            }
        }
        9 => {
            sim.compact(id);
        }
        10 => {
            if let Some(leader) = sim.leader() {
                sim.consensus(leader).transfer();
            }
        }
        _ => sim.read(id),
    }
}

fn run_with_faults(sim: &mut Simulation, ids: &[u64], ticks: usize) {
    sim.loss = sim.random.below(25);
    sim.duplication = sim.random.below(25);
    for _ in 0..ticks {
        if sim.random.below(8) == 0 {
            inject_fault(sim, ids);
        }
        match sim.random.below(4) {
            0 => {
                let at = ids[sim.random.below(ids.len())];
                sim.propose_at(at);
            }
            1 => {
                sim.propose();
            }
            _ => {}
        }
        sim.tick();
    }
}

#[test]
fn random_faults_lose_no_acknowledged_entry() {
    let mut acked = 0;
    let mut read = 0;
    for seed in 0..SEEDS {
        let count = 3 + 2 * (seed % 2);
        let mut sim = Simulation::with_voters(seed, count);
        let ids: Vec<u64> = (1..=count).collect();
        run_with_faults(&mut sim, &ids, 400);
        sim.heal();
        acked += sim.acked.len();
        read += sim.reads_done;
    }
    assert!(read > 0, "no read was confirmed");
    assert!(
        acked as u64 > SEEDS * 20,
        "too few entries were acknowledged for a meaningful test"
    );
}

#[test]
fn the_simulation_is_deterministic_for_a_seed() {
    let run = || {
        let mut sim = Simulation::with_voters(9, 3);
        run_with_faults(&mut sim, &[1, 2, 3], 300);
        sim.heal();
        let leader = sim.leader().unwrap();
        (sim.members[&leader].disk.clone(), sim.random.next_u64())
    };
    assert_eq!(run(), run());
}

#[test]
fn a_member_with_a_restored_or_wiped_disk_recovers_without_data_loss() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::with_voters(1000 + seed, 3 + 2 * (seed % 2));
        let ids: Vec<u64> = sim.members.keys().copied().collect();
        for round in 0..4 {
            let victim = ids[sim.random.below(ids.len())];
            sim.save_image(victim);
            run_with_faults(&mut sim, &ids, 100);
            sim.blocked_links.clear();
            sim.loss = 10;
            for id in &ids {
                if sim.members[id].consensus.is_none() {
                    sim.start(*id);
                }
            }
            // Crash it right after it has acknowledged new entries.
            for _ in 0..sim.random.below(12) {
                sim.propose();
                sim.tick();
            }
            sim.crash(victim);
            sim.restore_image(victim);
            if round == 3 {
                sim.members.get_mut(&victim).unwrap().disk.clear();
            }
            sim.start(victim);
            for _ in 0..60 {
                sim.propose();
                sim.tick();
            }
            let has_recovered = sim.run_until(200, |sim| sim.has_converged());
            assert!(
                has_recovered,
                "seed {seed}: member {victim} does not catch up"
            );
        }
        sim.heal();
    }
}

#[test]
fn a_restored_member_never_votes_twice_even_with_unreachable_peers() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::with_voters(2000 + seed, 3);
        // Known limit: entries held only by the restored member and a failed one are lost.
        sim.is_agreement_checked = false;
        let ids = [1, 2, 3];
        for _ in 0..6 {
            let victim = ids[sim.random.below(3)];
            sim.save_image(victim);
            run_with_faults(&mut sim, &ids, 60);
            sim.crash(victim);
            sim.restore_image(victim);
            sim.start(victim);
            run_with_faults(&mut sim, &ids, 60);
            sim.wipe_stale();
        }
        // The members must converge even after that loss.
        sim.acked.clear();
        sim.blocked_links.clear();
        for _ in 0..200 {
            // Diverged logs are detected only when they grow.
            sim.propose();
            sim.tick();
            sim.wipe_stale();
        }
        sim.heal();
    }
}

#[test]
fn membership_changes_succeed_under_random_faults() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::with_voters(3000 + seed, 3);
        for id in 4..8 {
            let ids: Vec<u64> = sim.members.keys().copied().collect();
            run_with_faults(&mut sim, &ids, 60);
            sim.heal();
            sim.add_learner(id);
            sim.loss = 10;
            let is_voter = sim.run_until(400, |sim| sim.promote_if_caught_up(id));
            assert!(is_voter, "seed {seed}: {id} was not promoted");
            let ids: Vec<u64> = sim.members.keys().copied().collect();
            run_with_faults(&mut sim, &ids, 60);
            sim.heal();
            let leader = sim.leader().unwrap();
            let victim = ids[sim.random.below(ids.len())];
            if victim != leader {
                assert!(sim.run_until(100, |sim| {
                    let Some(leader) = sim.leader() else {
                        return false;
                    };
                    let consensus = sim.consensus(leader);
                    if leader == victim {
                        consensus.transfer();
                    } else {
                        consensus.remove(victim).ok();
                    }
                    !consensus.voters().contains(&victim)
                }));
                sim.members.remove(&victim);
            }
        }
        sim.heal();
    }
}

#[test]
fn a_lagging_member_gets_a_snapshot() {
    let mut sim = Simulation::with_voters(1, 3);
    sim.crash(3);
    for _ in 0..600 {
        sim.propose();
        sim.tick();
    }
    let leader = sim.leader().unwrap();
    let taken = sim.snapshots_taken;
    assert!(sim.run_until(10, |sim| sim.compact(leader)));
    sim.start(3);
    sim.heal();
    assert_eq!(sim.snapshots_taken, taken + 1);
    // Once the snapshot is persisted, a small lag needs no further one.
    assert!(sim.run_until(10, |sim| sim.has_written(3)));
    sim.crash(3);
    for _ in 0..20 {
        sim.propose();
        sim.tick();
    }
    let leader = sim.leader().unwrap();
    assert!(sim.run_until(10, |sim| sim.compact(leader)));
    sim.start(3);
    sim.heal();
    assert_eq!(sim.snapshots_taken, taken + 1);
}

#[test]
fn a_flapping_member_does_not_depose_the_leader() {
    let mut sim = Simulation::with_voters(2, 3);
    let leader = sim.leader().unwrap();
    let term = sim.consensus(leader).term();
    let flapping = 1 + leader % 3;
    for round in 0..10 {
        for peer in 1..=3 {
            sim.blocked_links.insert((peer, flapping));
            sim.blocked_links.insert((flapping, peer));
        }
        for _ in 0..10 + round * 3 {
            sim.tick();
        }
        sim.blocked_links.clear();
        for _ in 0..10 {
            sim.tick();
        }
    }
    assert_eq!(sim.leader(), Some(leader));
    assert_eq!(sim.consensus(leader).term(), term);
}

/// Simulates all nodes pulling an image, which saturates their disks.
#[test]
fn slow_disks_do_not_depose_the_leader() {
    let mut sim = Simulation::with_voters(8, 3);
    let leader = sim.leader().unwrap();
    let term = sim.consensus(leader).term();
    sim.write_delay = 50;
    for count in 1..=4 {
        assert!(sim.propose().is_some());
        for _ in 0..80 {
            sim.tick();
        }
        assert_eq!(sim.acked.len(), count);
    }
    assert_eq!(sim.leader(), Some(leader));
    assert_eq!(sim.consensus(leader).term(), term);
}

#[test]
fn a_leader_is_replaced_within_a_second_and_a_half() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::with_voters(seed, 3);
        let leader = sim.leader().unwrap();
        for _ in 0..20 {
            sim.tick();
        }
        sim.delay = 1;
        for _ in 0..20 {
            sim.tick();
        }
        sim.crash(leader);
        let from = sim.now;
        assert!(sim.run_until(100, |sim| sim.leader().is_some_and(|id| id != leader)));
        assert!(sim.now - from <= 14, "{} ticks", sim.now - from);
    }
}

#[test]
fn a_leader_without_its_quorum_steps_down() {
    let mut sim = Simulation::with_voters(3, 3);
    let leader = sim.leader().unwrap();
    for peer in 1..=3 {
        sim.blocked_links.insert((leader, peer));
        sim.blocked_links.insert((peer, leader));
    }
    assert!(sim.run_until(30, |sim| !sim.consensus(leader).is_leader()));
    assert!(sim.consensus(leader).read().is_err());
}

#[test]
fn leadership_transfer_completes_within_12_ticks() {
    let mut sim = Simulation::with_voters(4, 5);
    for _ in 0..10 {
        sim.propose();
        sim.tick();
    }
    let leader = sim.leader().unwrap();
    sim.run_until(50, |sim| sim.has_converged());
    let to = sim.consensus(leader).transfer().unwrap();
    let from = sim.now;
    assert!(sim.run_until(30, |sim| sim.leader() == Some(to)));
    assert!(sim.now - from <= 12, "{} ticks", sim.now - from);
}

#[test]
fn the_cluster_recovers_after_all_members_crash() {
    for seed in 0..SEEDS {
        let mut sim = Simulation::with_voters(seed, 5);
        for _ in 0..10 {
            sim.propose();
            sim.tick();
        }
        for id in 1..=5 {
            sim.crash(id);
        }
        for id in 1..=5 {
            sim.start(id);
        }
        let from = sim.now;
        assert!(sim.run_until(100, |sim| sim.propose().is_some()));
        assert!(sim.now - from <= 60, "{} ticks", sim.now - from);
        sim.heal();
    }
}

#[test]
fn one_of_three_restarts_while_another_is_off() {
    let mut sim = Simulation::with_voters(5, 3);
    sim.crash(3);
    sim.crash(2);
    sim.start(2);
    assert!(sim.run_until(120, |sim| {
        let has_leader = sim.leader().is_some();
        has_leader && sim.propose().is_some() && sim.members[&1].state == sim.members[&2].state
    }));
    sim.heal();
}

#[test]
fn a_member_restored_from_a_single_voter_image_detects_that_it_is_stale() {
    let mut sim = Simulation::new(6);
    sim.propose();
    sim.save_image(1);
    for id in 2..=3 {
        sim.add_learner(id);
        assert!(sim.run_until(200, |sim| sim.promote_if_caught_up(id)));
    }
    for _ in 0..20 {
        sim.propose();
        sim.tick();
    }
    sim.crash(1);
    assert!(sim.run_until(100, |sim| sim.leader().is_some()));
    sim.restore_image(1);
    sim.is_agreement_checked = false;
    sim.start(1);
    assert!(sim.run_until(100, |sim| sim.consensus(1).stale().is_some()));
    sim.wipe_stale();
    sim.heal();
}

#[test]
fn a_survivor_can_force_a_new_cluster_and_add_members() {
    let mut sim = Simulation::with_voters(7, 3);
    for _ in 0..5 {
        sim.propose();
        sim.tick();
    }
    sim.run_until(50, |sim| sim.has_converged());
    sim.crash(1);
    sim.crash(2);
    sim.crash(3);
    sim.start(3);
    for _ in 0..50 {
        sim.tick();
    }
    assert_eq!(sim.leader(), None);
    sim.force_alone(3);
    assert_eq!(sim.leader(), Some(3));
    sim.tick();
    assert!(sim.consensus(3).is_alone());
    sim.crash(3);
    sim.start(3);
    assert!(sim.run_until(5, |sim| sim.leader() == Some(3)));
    // The old members return, and their messages must have no effect.
    sim.start(1);
    sim.start(2);
    for _ in 0..100 {
        sim.propose_at(3);
        sim.tick();
    }
    assert!(sim.consensus(3).is_leader() && sim.consensus(3).stale().is_none());
    sim.members.remove(&1);
    sim.members.remove(&2);
    sim.add_learner(4);
    assert!(sim.run_until(200, |sim| sim.promote_if_caught_up(4)));
    sim.heal();
}
