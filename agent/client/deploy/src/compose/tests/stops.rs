//! Tests `start`, `stop`, `restart` and `kill`, and the rules of every verb that stops containers.

use super::{APP_AND_DB, NOTHING, Shop, assert_fails_with, keys};
use crate::compose::{
    Compose, DownOptions, KillOptions, RemoveOptions, Stopped, UpOptions, WaitOptions,
};
use skep_client::scripted::Fault;
use skep_client::wait::now;
use skep_console::exit::CliResult;
use skep_model::stack::ServicePhase;
use skep_types::state::{RunState, TaskState};
use std::time::Duration;

type Verb = fn(&Compose<'_>, &[String]) -> CliResult<Stopped>;

const STOPPING_VERBS: [(&str, Verb); 4] = [
    ("stop", |compose, named| {
        compose.stop(named, WaitOptions::default())
    }),
    ("kill", |compose, named| {
        compose.kill(named, &signal("KILL"))
    }),
    ("down", |compose, named| {
        compose.down(named, &DownOptions::default())
    }),
    ("rm --stop", |compose, named| {
        let options = RemoveOptions {
            stops: true,
            ..RemoveOptions::default()
        };
        compose.remove(named, &options, |_| Ok(()))
    }),
];

fn signal(name: &str) -> KillOptions {
    KillOptions {
        signal: name.to_owned(),
        includes_orphans: false,
    }
}

#[test]
fn services_stop_before_their_dependencies_and_start_after_them() {
    let shop = Shop::deployed(&format!(
        "{APP_AND_DB}\n  spare: {{image: busybox, depends_on: [app]}}"
    ));
    let compose = shop.compose();
    let wait = WaitOptions::default();
    compose.stop(&[], wait).unwrap();
    assert_eq!(
        shop.take_changes(),
        ["stop shop_spare", "stop shop_app", "stop shop_db"]
    );
    compose.stop(&[], wait).unwrap();
    assert_eq!(shop.take_changes(), NOTHING);
    compose.start(&keys("app"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["start shop_db", "start shop_app"]);
    compose.restart(&keys("app"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["restart shop_app"]);
    shop.swarm().complete("shop_db");
    compose.start(&[], wait).unwrap();
    assert_eq!(shop.take_changes(), ["restart shop_db", "start shop_spare"]);
}

#[test]
fn a_stop_that_no_node_confirms_is_no_success() {
    use TaskState::{Assigned, Pending, Running, Shutdown};
    // Each case has the desired and the actual state of the tasks that the leader lists.
    let cases = [
        ("the node has just gone", vec![(Running, Running)]),
        (
            "a successor waits for a node",
            vec![(Shutdown, Running), (Running, Pending)],
        ),
        ("this leader has no report", vec![(Running, Assigned)]),
        (
            "this leader has no report, and a successor waits",
            vec![(Running, Assigned), (Running, Pending)],
        ),
        (
            "the task counts as ended",
            vec![(Shutdown, Shutdown), (Running, Pending)],
        ),
    ];
    let shop = Shop::deployed("services: {db: {image: busybox}}");
    let deployed = shop.swarm().clone();
    for (case, tasks) in cases {
        for (name, verb) in STOPPING_VERBS {
            for named in [keys("db"), Vec::new()] {
                *shop.swarm() = deployed.clone();
                shop.swarm().is_pi2_down = true;
                shop.swarm().tasks.clear();
                for (desired, state) in tasks.clone() {
                    shop.swarm().add_task("shop_db", 1, desired, state);
                }
                let containers = shop.compose().select(&named).unwrap().containers;
                assert_eq!(containers[0].state, RunState::Dead, "{case}");
                let error = verb(&shop.compose(), &named).expect_err(case);
                assert!(
                    error.message.contains("shop_db may still run on board pi2"),
                    "{name}: {case}: {error:?}"
                );
                // The node finds the order when it returns.
                let order = &shop.take_changes()[0];
                assert!(
                    order == "stop shop_db" || order == "remove shop_db",
                    "{order}"
                );
            }
        }
    }
}

#[test]
fn a_node_that_fails_during_a_stop_confirms_nothing() {
    for (_, verb) in STOPPING_VERBS {
        let shop = Shop::deployed(APP_AND_DB);
        shop.swarm().loses_pi2_at_next_stop = true;
        assert_fails_with(verb(&shop.compose(), &keys("db")), "shop_db may still run");
    }
}

#[test]
fn a_repeated_stop_names_the_nodes_that_may_have_unlisted_tasks() {
    let shop = Shop::deployed(APP_AND_DB);
    let stop = || shop.compose().stop(&[], WaitOptions::default()).unwrap();
    assert_eq!(stop().unreachable_nodes, NOTHING);
    shop.swarm().is_pi2_down = true;
    shop.swarm().tasks.clear();
    assert_eq!(stop().unreachable_nodes, ["pi2"]);
}

#[test]
fn after_any_failed_request_a_stop_has_worked_or_can_be_repeated() {
    for (name, verb) in STOPPING_VERBS {
        let shop = Shop::deployed(APP_AND_DB);
        let deployed = shop.swarm().clone();
        let first = shop.node.requests().len();
        verb(&shop.compose(), &[]).unwrap();
        for index in 0..shop.node.requests().len() - first {
            for fault in Fault::ALL {
                let shop = Shop::new(APP_AND_DB);
                *shop.swarm() = deployed.clone();
                shop.node.fail(index, fault);
                if verb(&shop.compose(), &[]).is_err() {
                    shop.node.heal();
                    verb(&shop.compose(), &[]).unwrap();
                }
                for task in &shop.swarm().tasks {
                    assert_eq!(
                        task.status.state,
                        TaskState::Shutdown,
                        "{name}: {fault:?} at request {index}"
                    );
                }
            }
        }
    }
}

#[test]
fn neither_a_dry_run_nor_an_unknown_service_changes_anything() {
    let shop = Shop::deployed(APP_AND_DB);
    let dry = Compose {
        is_dry_run: true,
        ..shop.compose()
    };
    let mut without_files = shop.compose();
    without_files.project.files.clear();
    for (_, verb) in STOPPING_VERBS {
        verb(&dry, &[]).unwrap();
        for compose in [&shop.compose(), &without_files] {
            assert_fails_with(verb(compose, &keys("db cache")), "no such service: cache");
        }
    }
    dry.restart(&[], WaitOptions::default()).unwrap();
    shop.swarm().complete("shop_db");
    dry.start(&[], WaitOptions::default()).unwrap();
    shop.write(
        "compose.yaml",
        &format!("{APP_AND_DB}\n  new: {{image: busybox}}"),
    );
    dry.up(&[], &UpOptions::default()).unwrap();
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn only_sigkill_and_sigterm_stop_the_service() {
    for (name, expected) in [
        (
            "kill",
            vec!["STOP shop_db.1", "stop shop_db", "KILL shop_db.1"],
        ),
        ("9", vec!["STOP shop_db.1", "stop shop_db", "9 shop_db.1"]),
        ("SIGTERM", vec!["stop shop_db", "SIGTERM shop_db.1"]),
        ("HUP", vec!["HUP shop_db.1"]),
    ] {
        let shop = Shop::deployed(APP_AND_DB);
        shop.compose().kill(&keys("db"), &signal(name)).unwrap();
        assert_eq!(shop.take_changes(), expected);
    }
}

#[test]
fn a_refused_stop_or_kill_leaves_every_container_running() {
    let shop = Shop::deployed(&format!(
        "{APP_AND_DB}\n  agent: {{image: busybox, deploy: {{mode: global}}}}"
    ));
    let compose = shop.compose();
    assert_fails_with(
        compose.stop(&[], WaitOptions::default()),
        "shop_agent is global or a job",
    );
    assert_fails_with(
        compose.kill(&keys("agent"), &signal("KILL")),
        "shop_agent is global or a job",
    );
    assert_eq!(
        shop.take_changes(),
        ["STOP shop_agent.1", "CONT shop_agent.1"]
    );
    shop.swarm().refusals.insert("/containers", 403);
    assert_fails_with(compose.kill(&keys("db"), &signal("TERM")), "refused");
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn a_container_that_outlasts_the_timeout_is_killed() {
    let shop = Shop::deployed(APP_AND_DB);
    shop.swarm().ignores_stops = true;
    let stop_timeout_seconds = Some(60);
    let wait = WaitOptions {
        stop_timeout_seconds,
        ..WaitOptions::default()
    };
    let down = DownOptions {
        stop_timeout_seconds,
        ..DownOptions::default()
    };
    let began = now();
    shop.compose().restart(&keys("app"), wait).unwrap();
    assert!(now() - began > Duration::from_secs(60));
    assert_eq!(shop.take_changes(), ["restart shop_app", "KILL shop_app.1"]);
    shop.compose().stop(&keys("app"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["stop shop_app", "KILL shop_app.2"]);
    shop.compose().down(&keys("db"), &down).unwrap();
    assert_eq!(shop.take_changes(), ["remove shop_db", "KILL shop_db.1"]);
}

#[test]
fn the_wait_for_a_service_that_does_not_start_ends_with_its_reason() {
    let wait = WaitOptions {
        timeout: Some(Duration::from_secs(300)),
        ..WaitOptions::default()
    };
    for (phase, expected) in [
        (ServicePhase::Crashing, "shop_db does not run: it is stuck"),
        (ServicePhase::Blocked, "shop_db does not run: it is stuck"),
        (ServicePhase::Starting, "not ready within --wait-timeout"),
    ] {
        let shop = Shop::deployed(APP_AND_DB);
        shop.swarm().stuck.insert("shop_db".to_owned(), phase);
        assert_fails_with(shop.compose().start(&[], wait), expected);
    }
}

#[test]
fn a_failed_restart_says_whether_the_former_container_runs() {
    for (ignores_stops, expected) in [
        (true, "shop_db still runs its former container"),
        (false, "shop_db does not run"),
    ] {
        let shop = Shop::deployed(APP_AND_DB);
        shop.swarm().ignores_stops = ignores_stops;
        let phase = ServicePhase::Blocked;
        shop.swarm().stuck.insert("shop_db".to_owned(), phase);
        let restarted = shop.compose().restart(&keys("db"), WaitOptions::default());
        assert_fails_with(restarted, expected);
    }
}
