//! Tests the verbs that end with a container, and which code they return.

use super::swarm::Swarm;
use super::{APP_AND_DB, NOTHING, Shop, assert_fails_with, keys};
use crate::compose::{AbortOptions, AttachEnd, AttachOptions, ContainerExit, UpOptions};
use skep_console::exit::CliResult;
use skep_model::stack::ServicePhase;
use skep_types::state::TaskState;
use std::cell::RefCell;

#[test]
fn logs_end_when_no_container_runs_or_will_run_again() {
    let shop = Shop::deployed(APP_AND_DB);
    let compose = shop.compose();
    let services = compose.select(&keys("db")).unwrap().services;
    assert!(!compose.have_ended("shop", &services));
    shop.swarm().fail("shop_db", 2);
    assert!(compose.have_ended("shop", &services));
    shop.swarm()
        .add_task("shop_db", 1, TaskState::Ready, TaskState::Ready);
    assert!(!compose.have_ended("shop", &services));
    shop.swarm().services.remove("shop_db");
    assert!(compose.have_ended("shop", &services));
    shop.swarm().refusals.insert("/tasks", 500);
    assert!(!compose.have_ended("shop", &services));
}

#[test]
fn wait_reports_each_exit_and_returns_the_last_code() {
    let shop = Shop::deployed(APP_AND_DB);
    // The node is about to repeat the container, which under Compose would have stayed exited.
    shop.swarm().fail("shop_db", 2);
    shop.swarm()
        .add_task("shop_db", 1, TaskState::Ready, TaskState::Ready);
    let mut exits = Vec::new();
    let code = shop.compose().await_exit(&keys("app db"), |exit| {
        exits.push(format!("{} {}", exit.container_name, exit.code));
        shop.swarm().fail("shop_app", 7);
        Ok(())
    });
    assert_eq!(code.unwrap(), 7);
    assert_eq!(exits, ["shop-db-1 2", "shop-app-1 7"]);
    assert_eq!(
        shop.compose().await_exit(&keys("app"), |_| Ok(())).unwrap(),
        7
    );
    shop.swarm().tasks.clear();
    assert_fails_with(
        shop.compose().await_exit(&keys("app"), |_| Ok(())),
        "no containers",
    );
}

/// Runs an attached `up` with `abort`, lets `act` end containers, and returns the exit code.
fn code_of_up(shop: &Shop, abort: AbortOptions, act: impl FnOnce(&mut Swarm)) -> CliResult<u8> {
    let options = UpOptions {
        attach: Some(AttachOptions {
            abort: Some(abort),
            ..AttachOptions::default()
        }),
        ..UpOptions::default()
    };
    let compose = shop.compose();
    let mut attached = compose.up(&[], &options)?.unwrap();
    shop.take_changes();
    act(&mut shop.swarm());
    match attached.finish(&|_, _| panic!("only a watch runs commands"), &|_| Ok(()))? {
        AttachEnd::Aborted { code, .. } => Ok(code),
        _ => panic!("only an abort ends this"),
    }
}

fn code_from(key: &str) -> AbortOptions {
    AbortOptions {
        exit_code_from: Some(key.to_owned()),
        only_at_failure: false,
    }
}

#[test]
fn an_exit_stops_the_project_and_only_this_runs_code_counts() {
    let shop = Shop::deployed(APP_AND_DB);
    assert!(shop.swarm().rolls_back);
    shop.write(
        "compose.yaml",
        &APP_AND_DB.replace("[db]", "[db], command: test"),
    );
    let failed = code_of_up(&shop, code_from("app"), |swarm| swarm.fail("shop_app", 3));
    assert_eq!(failed.unwrap(), 3);
    assert_eq!(shop.take_changes(), ["stop shop_app", "stop shop_db"]);
    assert!(!shop.swarm().rolls_back);
    let spec = serde_json::to_value(&shop.swarm().services["shop_app"].spec).unwrap();
    assert_eq!(spec["UpdateConfig"]["FailureAction"], "continue");
    let passed = code_of_up(&shop, code_from("app"), |swarm| swarm.complete("shop_app"));
    assert_eq!(passed.unwrap(), 0);
    assert_fails_with(
        code_of_up(&shop, code_from("other"), |_| {}),
        "no such service: other",
    );
}

#[test]
fn a_service_that_has_not_run_gives_no_success() {
    let shop = Shop::new(APP_AND_DB);
    let result = code_of_up(&shop, code_from("app"), |swarm| {
        swarm.tasks.retain(|task| task.service_id != "shop_app");
        swarm.add_task("shop_app", 1, TaskState::Ready, TaskState::Ready);
        swarm.complete("shop_db");
    });
    assert_fails_with(result, "service app has not run");
}

#[test]
fn an_abort_at_a_failure_passes_over_a_success() {
    let at_failure = AbortOptions {
        only_at_failure: true,
        exit_code_from: None,
    };
    let shop = Shop::new(APP_AND_DB);
    let code = code_of_up(&shop, at_failure.clone(), |swarm| {
        swarm.complete("shop_db");
        swarm.fail("shop_app", 4);
    });
    assert_eq!(code.unwrap(), 4);
    let code = code_of_up(&shop, at_failure, |swarm| {
        swarm.complete("shop_db");
        swarm.complete("shop_app");
    });
    assert_eq!(code.unwrap(), 0);
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn an_attached_up_hands_over_the_logs_before_the_services_run() {
    let shop = Shop::new(APP_AND_DB);
    shop.swarm()
        .stuck
        .insert("shop_db".to_owned(), ServicePhase::Crashing);
    let options = UpOptions {
        attach: Some(AttachOptions::default()),
        ..UpOptions::default()
    };
    let compose = shop.compose();
    let mut attached = compose.up(&[], &options).unwrap().unwrap();
    assert_eq!(attached.followed_services().len(), 2);
    assert_fails_with(attached.finish(&|_, _| Ok(()), &|_| Ok(())), "it is stuck");
}

#[test]
fn the_dependencies_of_a_named_service_outlast_an_abort() {
    let shop = Shop::deployed(APP_AND_DB);
    let options = UpOptions {
        attach: Some(AttachOptions {
            abort: Some(AbortOptions::default()),
            ..AttachOptions::default()
        }),
        ..UpOptions::default()
    };
    let compose = shop.compose();
    let mut attached = compose.up(&keys("app"), &options).unwrap().unwrap();
    shop.swarm().complete("shop_app");
    let end = attached.finish(&|_, _| Ok(()), &|_| Ok(()));
    assert!(matches!(end, Ok(AttachEnd::Aborted { code: 0, .. })));
    assert_eq!(shop.take_changes(), ["stop shop_app"]);
}

#[test]
fn an_attached_up_reports_each_exit_once_and_ends_with_the_named_services() {
    for (named, expected) in [
        ("", vec!["shop-db-1 2", "shop-app-1 0"]),
        ("db", vec!["shop-db-1 2"]),
    ] {
        let shop = Shop::new(APP_AND_DB);
        let options = UpOptions {
            attach: Some(AttachOptions::default()),
            ..UpOptions::default()
        };
        let compose = shop.compose();
        let mut attached = compose.up(&keys(named), &options).unwrap().unwrap();
        shop.swarm().fail("shop_db", 2);
        let lines = RefCell::new(Vec::new());
        let report = |exit: &ContainerExit| {
            lines
                .borrow_mut()
                .push(format!("{} {}", exit.container_name, exit.code));
            shop.swarm().complete("shop_app");
            Ok(())
        };
        attached.finish(&|_, _| Ok(()), &report).unwrap();
        attached.report_last_exits(&report).unwrap();
        assert_eq!(lines.into_inner(), expected);
    }
}

#[test]
fn a_followed_dependency_does_not_keep_up_attached() {
    let shop = Shop::new(APP_AND_DB);
    let options = UpOptions {
        attach: Some(AttachOptions {
            includes_dependencies: true,
            ..AttachOptions::default()
        }),
        ..UpOptions::default()
    };
    let compose = shop.compose();
    let mut attached = compose.up(&keys("app"), &options).unwrap().unwrap();
    shop.swarm().complete("shop_app");
    let end = attached.finish(&|_, _| Ok(()), &|_| Ok(()));
    assert!(matches!(end, Ok(AttachEnd::Exited)));
}

#[test]
fn a_selection_finds_the_services_that_are_deployed_later() {
    let shop = Shop::new(APP_AND_DB);
    let compose = shop.compose();
    compose.up(&keys("db"), &UpOptions::default()).unwrap();
    let [all, named] = ["", "db"].map(|named| compose.select(&keys(named)).unwrap());
    shop.deploy();
    assert_eq!(compose.select_again(&all).unwrap().len(), 2);
    assert_eq!(compose.select_again(&named).unwrap().len(), 1);
}
