//! Tests which containers a project has, and which of them a verb lists or chooses.

use super::{APP_AND_DB, Shop, assert_fails_with};
use crate::compose::{ConfigOptions, Container, PsOptions};
use serde_json::{Value, json};
use skep_model::stack::{RevisionStatus, StackHistory, StackRevision};
use skep_types::state::{RunState, TaskState};
use std::path::Path;

fn names(containers: &[Container]) -> Vec<&str> {
    containers
        .iter()
        .map(|container| container.name.as_str())
        .collect()
}

#[test]
fn the_container_of_a_slot_is_the_task_that_runs_or_ran_last() {
    use TaskState::{Complete, Failed, Pending, Ready, Running, Shutdown};
    let shop = Shop::deployed(APP_AND_DB);
    // Each task has its desired and its actual state, and the oldest comes first.
    for (tasks, id, state) in [
        (vec![(Running, Pending)], "", RunState::Created),
        (
            vec![(Shutdown, Running), (Ready, Ready)],
            "shop_db.1",
            RunState::Running,
        ),
        (
            vec![(Shutdown, Failed), (Running, Running)],
            "shop_db.2",
            RunState::Running,
        ),
        (
            vec![(Shutdown, Failed), (Ready, Ready)],
            "shop_db.1",
            RunState::Restarting,
        ),
        (
            vec![(Shutdown, Failed), (Shutdown, Complete)],
            "shop_db.2",
            RunState::Exited,
        ),
    ] {
        shop.swarm().tasks.clear();
        for (desired, actual) in tasks {
            shop.swarm().add_task("shop_db", 1, desired, actual);
        }
        // The second slot was scaled away.
        shop.swarm().add_task("shop_db", 2, Shutdown, Shutdown);
        let containers = shop.compose().select(&[]).unwrap().containers;
        assert_eq!(names(&containers), ["shop-db-1"]);
        assert_eq!((containers[0].id(), &containers[0].state), (id, &state));
    }
}

#[test]
fn ps_lists_what_runs_and_names_what_waits() {
    let shop = Shop::deployed(&format!("{APP_AND_DB}\n  old: {{image: busybox}}"));
    shop.write("compose.yaml", APP_AND_DB);
    shop.swarm().complete("shop_db");
    shop.swarm()
        .add_task("shop_app", 2, TaskState::Running, TaskState::Pending);
    let ps = |options| shop.compose().ps(&[], &options).unwrap();
    let usual = ps(PsOptions::default());
    assert_eq!(names(&usual.containers), ["shop-app-1", "shop-old-1"]);
    assert_eq!(names(&usual.waiting), ["shop-app-2"]);
    let own = ps(PsOptions {
        all: true,
        omits_orphans: true,
        states: Vec::new(),
    });
    assert_eq!(
        names(&own.containers),
        ["shop-app-1", "shop-app-2", "shop-db-1"]
    );
    let exited = ps(PsOptions {
        states: vec![RunState::Exited],
        ..PsOptions::default()
    });
    assert_eq!(names(&exited.containers), ["shop-db-1"]);
}

#[test]
fn exec_gets_a_running_container_or_the_reason_why_there_is_none() {
    let shop = Shop::deployed("services: {db: {image: busybox, deploy: {replicas: 3}}}");
    let choose = |number| shop.compose().running_container("db", number);
    shop.swarm().tasks[0].status.state = TaskState::Failed;
    assert_eq!(choose(None).unwrap().name, "shop-db-2");
    assert_eq!(choose(Some(3)).unwrap().name, "shop-db-3");
    assert_fails_with(choose(Some(1)), "is not running container #1");
    shop.swarm().is_pi2_down = true;
    assert_fails_with(choose(Some(2)), "is on board pi2, which is down");
}

#[test]
fn a_failed_release_is_named_until_the_user_has_dealt_with_it() {
    let shop = Shop::deployed(APP_AND_DB);
    let describe = |history: &StackHistory| {
        shop.swarm().history = Some(history.clone());
        shop.compose().project_warnings("shop").pop()
    };
    let mut history = StackHistory::default();
    for (number, status) in [(1, RevisionStatus::Deployed), (2, RevisionStatus::Failed)] {
        let revision = StackRevision {
            number,
            status,
            message: format!("reason {number}"),
            ..StackRevision::default()
        };
        history.revisions.push(revision);
    }
    history.rollout.revision = 2;
    assert!(
        describe(&history)
            .unwrap()
            .contains("is still deployed: reason 2")
    );
    history.rollout.revision = 1;
    history.rollout.rolled_back_from = Some(2);
    history.rollout.is_automatic = true;
    assert!(
        describe(&history)
            .unwrap()
            .contains("rolled it back to revision 1: reason 2")
    );
    history.rollout.is_automatic = false;
    assert_eq!(describe(&history), None);
}

#[test]
fn the_json_of_config_has_what_a_file_may_leave_out() {
    let shop = Shop::new(
        "services:
  web.1: {build: ./app, ports: ['8080:80', '81'], links: [db], depends_on: {db: {condition: service_healthy}}}
  db: {image: busybox, networks: [back], volumes: ['data:/data', 'outer:/outer']}
networks: {back: {name: own}}
volumes: {data: , outer: {external: true}}",
    );
    let options = ConfigOptions {
        interpolates: true,
        checks_consistency: true,
        output: Path::new(""),
    };
    let config = shop.compose().config(&[], &options).unwrap();
    let printed: Value = config.to_json().to_json().parse().unwrap();
    let web = &printed["services"]["web.1"];
    let context = shop.directory.path().join("app");
    assert_eq!(
        web["build"],
        json!({"context": context, "dockerfile": "Dockerfile"})
    );
    assert_eq!(
        web["depends_on"],
        json!({"db": {"condition": "service_healthy", "required": true}})
    );
    assert_eq!(web["networks"], json!({"default": null}));
    assert_eq!(web["ports"][0]["published"], "8080");
    assert_eq!(web["ports"][1].get("published"), None);
    assert_eq!(
        printed["networks"],
        json!({"back": {"name": "own"}, "default": {"name": "shop_default"}})
    );
    assert_eq!(printed["volumes"]["data"]["name"], "shop_data");
    assert_eq!(printed["volumes"]["outer"]["name"], "outer");
    assert_eq!(printed.get("secrets"), None);
}
