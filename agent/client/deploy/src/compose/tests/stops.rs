//! Tests `start`, `stop`, `restart` and `kill`, and the rules of every verb that stops containers.

use super::{APP_AND_DB, NOTHING, Shop, assert_fails_with, keys};
use crate::compose::{Compose, DownOptions, KillOptions, RemoveOptions, UpOptions, WaitOptions};
use skep_client::scripted::Fault;
use skep_console::exit::CliResult;
use skep_model::stack::ServicePhase;
use skep_types::state::TaskState;
use std::time::Duration;

type Verb = fn(&Compose<'_>, &[String]) -> CliResult;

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
fn a_start_includes_the_dependencies_and_a_restart_does_not() {
    let shop = Shop::deployed(&format!(
        "{APP_AND_DB}\n  spare: {{image: busybox, depends_on: [app]}}"
    ));
    let compose = shop.compose();
    let wait = WaitOptions::default();
    compose.stop(&[], wait).unwrap();
    assert_eq!(
        shop.take_changes(),
        ["stop shop_app", "stop shop_db", "stop shop_spare"]
    );
    compose.stop(&[], wait).unwrap();
    assert_eq!(shop.take_changes(), NOTHING);
    compose.start(&keys("app"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["start shop_app", "start shop_db"]);
    compose.restart(&keys("app"), wait).unwrap();
    assert_eq!(shop.take_changes(), ["restart shop_app"]);
    shop.swarm().complete("shop_db");
    compose.start(&[], wait).unwrap();
    assert_eq!(shop.take_changes(), ["start shop_db", "start shop_spare"]);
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
        ("9", vec!["kill shop_db"]),
        ("SIGTERM", vec!["kill shop_db"]),
        ("HUP", vec!["HUP shop_db.1"]),
    ] {
        let shop = Shop::deployed(APP_AND_DB);
        shop.compose().kill(&keys("db"), &signal(name)).unwrap();
        assert_eq!(shop.take_changes(), expected);
    }
}

#[test]
fn each_verb_is_one_request_that_carries_its_timeout() {
    let shop = Shop::deployed(APP_AND_DB);
    let stop_timeout_seconds = Some(60);
    let wait = WaitOptions {
        stop_timeout_seconds,
        ..WaitOptions::default()
    };
    let down = DownOptions {
        stop_timeout_seconds,
        ..DownOptions::default()
    };
    let compose = shop.compose();
    let verbs: [&dyn Fn() -> CliResult; 3] = [
        &|| compose.restart(&[], wait),
        &|| compose.stop(&[], wait),
        &|| compose.down(&[], &down),
    ];
    for verb in verbs {
        let first = shop.node.requests().len();
        verb().unwrap();
        let mut changes = shop.node.requests().split_off(first);
        changes.retain(|request| request.method != "GET" && !request.path.ends_with("/status"));
        assert_eq!(changes.len(), 1);
        let order = std::mem::take(&mut shop.swarm().last_request).order;
        assert_eq!(order.services.len(), 2);
        assert_eq!(order.stop.timeout_seconds, Some(60));
    }
}

#[test]
fn a_fleet_that_lacks_the_operations_is_refused_before_any_change() {
    let shop = Shop::deployed(APP_AND_DB);
    shop.write(
        "compose.yaml",
        "services: {db: {image: busybox, command: other}}",
    );
    shop.swarm()
        .refusals
        .insert("/skep/v1/stacks/any/status", 404);
    let compose = shop.compose();
    assert_fails_with(compose.up(&[], &UpOptions::default()), "skep swarm upgrade");
    for (_, verb) in STOPPING_VERBS {
        assert_fails_with(verb(&compose, &[]), "skep swarm upgrade");
    }
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn a_restart_sends_the_secrets_of_its_services() {
    let shop = Shop::new(
        "services: {db: {image: busybox, secrets: [key]}, web: {image: busybox}}
secrets: {key: {file: key}}",
    );
    shop.write("key", "leaked");
    shop.deploy();
    shop.write("key", "new");
    for (service, expected) in [("db", vec!["bmV3"]), ("web", Vec::new())] {
        shop.compose()
            .restart(&keys(service), WaitOptions::default())
            .unwrap();
        let sent = shop.swarm().last_request.secrets.clone();
        let sent: Vec<String> = sent.into_iter().filter_map(|secret| secret.data).collect();
        assert_eq!(sent, expected);
    }
}

#[test]
fn the_wait_for_a_service_that_does_not_start_ends_with_its_reason() {
    for (seconds, expected) in [
        (3_000, "it is stuck"),
        (300, "not ready within --wait-timeout"),
    ] {
        let wait = WaitOptions {
            timeout: Some(Duration::from_secs(seconds)),
            ..WaitOptions::default()
        };
        let shop = Shop::deployed(APP_AND_DB);
        let phase = ServicePhase::Blocked;
        shop.swarm().stuck.insert("shop_db".to_owned(), phase);
        assert_fails_with(shop.compose().start(&[], wait), expected);
    }
}
