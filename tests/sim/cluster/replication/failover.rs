//! Moves and failovers, one kind at a time.

use super::*;
use crate::replay::run_seeds;

#[test]
fn a_move_loses_nothing_whatever_fails_meanwhile() {
    run_seeds("a_move_loses_nothing", 4, |seed| {
        let mut site = Site::new(seed, seed % 4 == 3);
        for turn in 0..6 {
            let from = site.primary();
            let leader = site.leader();
            let to = (from + 1 + site.cluster.rng.below(3) as usize) % NODES;
            if turn % 2 == 0 {
                let is_accepted = site.ask(Request::Volume(VolumeRequest::Move {
                    name: NAMES[0].into(),
                    node: id(to).0,
                }));
                assert!(is_accepted || turn > 0);
                site.disturb(&[from, to, leader]);
            } else {
                site.set_availability(from, Availability::Drain);
                site.disturb(&[from, to, leader]);
                site.until("the drain", |site| {
                    site.writers.contains(&true) && !site.writers[from]
                });
                site.set_availability(from, Availability::Active);
            }
            site.settle();
        }
        site.run(30_000);
        let version = |site: &Site| {
            site.cluster
                .view_of(0)
                .unwrap()
                .state()
                .record_version::<ReplicatedVolume>(NAMES[0])
        };
        let before = version(&site);
        site.run(30_000);
        assert_eq!(version(&site), before);
    });
}

#[test]
fn a_users_failed_move_does_not_delay_a_drain() {
    run_seeds("a_users_failed_move", 2, |seed| {
        let mut site = Site::new(seed, false);
        let from = site.primary();
        let leader = site.leader();
        let to = (0..NODES).find(|n| ![from, leader].contains(n)).unwrap();
        site.are_rounds_blocked = true;
        assert!(site.ask(Request::Volume(VolumeRequest::Move {
            name: NAMES[0].into(),
            node: id(to).0,
        })));
        site.switch(to, false);
        site.until("the move fails", |site| {
            site.record().is_some_and(|it| it.failed_move.is_some())
        });
        site.set_availability(from, Availability::Drain);
        site.run(5_000);
        assert!(site.record().unwrap().moving.is_some());
    });
}

#[test]
fn a_drain_whose_target_dies_tries_the_next_while_the_task_runs() {
    run_seeds("a_drain_whose_target_dies", 2, |seed| {
        let mut site = Site::new(seed * 2, false);
        let from = site.primary();
        let replica = site.replicas()[0];
        site.switch(replica, false);
        site.run(1_000);
        site.set_availability(from, Availability::Drain);
        site.until("the drain", |site| {
            site.writers.contains(&true) && !site.writers[from]
        });
        let times: Vec<_> = site.written.iter().map(|(time, _)| *time).collect();
        let gap_ms = times
            .windows(2)
            .map(|pair| pair[1] - pair[0])
            .max()
            .unwrap();
        assert!(gap_ms < 20_000, "no write for {gap_ms} ms");
    });
}

#[test]
fn a_replica_takes_over_only_as_the_options_allow() {
    run_seeds("a_replica_takes_over", 4, |seed| {
        let mut site = Site::new(seed, seed % 4 != 0);
        for case in ["dies", "is cut off", "lags", "blackout", "a replica dies"] {
            let old = site.primary();
            let replica = site.replicas()[0];
            let failed = if case == "a replica dies" {
                replica
            } else {
                old
            };
            site.are_rounds_blocked = case == "lags";
            site.run(if case == "lags" { MAX_LOSS_MS } else { 2_000 });
            match case {
                "is cut off" => site.cluster.isolate(old),
                _ => site.switch(failed, false),
            }
            (0..NODES)
                .filter(|_| case == "blackout")
                .for_each(|n| site.cluster.power_off(n));
            site.are_rounds_blocked = false;
            site.run(if case == "blackout" { 200_000 } else { 70_000 });
            let is_automatic =
                site.options.is_auto_failover && ["dies", "is cut off"].contains(&case);
            assert_eq!(site.primary() != old, is_automatic, "{case}");
            if failed == old && !is_automatic {
                assert!((0..NODES).all(|n| n == old || !site.writers[n]), "{case}");
                assert!(!site.promote(old) && site.promote(replica), "{case}");
                site.until("the promotion", |site| site.writers[replica]);
            }
            site.cluster.heal();
            site.settle();
            site.switch(failed, true);
            site.run(20_000);
            site.settle();
            site.has_promoted = false;
        }
        let remove = || {
            Request::Volume(VolumeRequest::Remove {
                name: NAMES[0].into(),
            })
        };
        assert!(
            !site.ask(remove())
                && site.ask(Request::ServiceRemove {
                    service: "db".into()
                })
                && site.ask(remove())
        );
        site.until("the removal", |site| site.record().is_none());
        assert!(site.nodes.iter().all(|it| it[0].holdings().is_empty()));
        assert!(site.nodes.iter().any(|it| it[1].primary.is_some()));
    });
}

#[test]
fn a_failover_is_open_until_it_is_dismissed_or_its_board_returns_and_a_move_is_none() {
    use skep_model::replication::FailoverLog;
    let open = |site: &Site| -> Vec<bool> {
        let views = (0..NODES).filter_map(|node| site.cluster.view_of(node));
        let newest = views.max_by_key(|view| view.state().version()).unwrap();
        let logs = newest.state().records::<FailoverLog>();
        let failovers = logs.flat_map(|(_, log)| log.failovers);
        failovers.map(|failover| failover.is_open()).collect()
    };
    run_seeds("a_failover_is_open", 2, |seed| {
        let mut site = Site::new(seed, true);
        let to = site.replicas()[0];
        assert!(site.ask(Request::Volume(VolumeRequest::Move {
            name: NAMES[0].into(),
            node: id(to).0,
        })));
        site.until("the move", |site| site.writers[to]);
        site.settle();
        assert!(open(&site).is_empty());

        site.switch(to, false);
        site.run(100_000);
        assert_eq!(open(&site), [true]);
        if seed % 2 == 0 {
            let name = NAMES[1].into();
            assert!(site.ask(Request::Volume(VolumeRequest::Dismiss { name })));
        } else {
            site.switch(to, true);
        }
        site.run(60_000);
        assert_eq!(open(&site), [false]);
    });
}

#[test]
fn a_read_only_primary_is_replaced_only_as_the_options_allow() {
    run_seeds("a_read_only_primary", 2, |seed| {
        for (is_auto, lag_ms, is_replaced) in [
            (true, 0, true),
            (true, MAX_LOSS_MS + 1_000, false),
            (false, 0, false),
        ] {
            let mut site = Site::new(seed, is_auto);
            let old = site.primary();
            site.are_rounds_blocked = true;
            site.run(lag_ms);
            let now = site.cluster.nodes[old].clock(site.cluster.now);
            site.read_only = Some((old, Synced::ago(now, 0)));
            site.are_rounds_blocked = false;
            site.run(8_000);
            assert_eq!(site.primary(), old, "before skep.reschedule-after");
            site.run(60_000);
            assert_eq!(
                (site.primary() != old, site.writers.contains(&true)),
                (is_replaced, is_replaced)
            );
            site.read_only = None;
            site.settle();
        }
    });
}

#[test]
fn a_released_copy_is_deleted_although_another_epoch_begins_first() {
    run_seeds("a_released_copy_is_deleted", 2, |seed| {
        let mut site = Site::new(seed * 2, false);
        let old = site.primary();
        let replica = site.replicas()[0];
        let now = site.cluster.nodes[old].clock(site.cluster.now);
        site.read_only = Some((old, Synced::ago(now, 0)));
        site.cluster
            .input(old, Input::DiskError(Some("read-only".into())));
        assert!(site.promote(replica));
        site.until("the old primary is released", |site| {
            site.record()
                .is_some_and(|record| record.released.contains(&id(old)))
        });
        // As a client does whose first request has timed out.
        assert!(site.promote(replica));
        site.run(5_000);
        site.read_only = None;
        site.cluster.input(old, Input::DiskError(None));
        site.settle();
    });
}
