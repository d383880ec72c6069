//! Tests the verbs that deploy: `up`, `scale`, `run` and `watch`.

use super::{APP_AND_DB, NOTHING, Shop, assert_fails_with, keys};
use crate::compose::watch::Watcher;
use crate::compose::{
    AttachEnd, AttachOptions, CreateOptions, Recreate, RunOptions, Scale, UpOptions, WaitOptions,
};
use skep_client::wait::{Outcome, Wait};
use skep_console::exit::Exit;
use skep_model::HELD_LABEL;
use skep_model::stack::ServicePhase;
use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::time::Duration;

#[test]
fn up_replaces_an_unchanged_container_only_if_asked_or_if_it_has_exited() {
    let shop = Shop::new(APP_AND_DB);
    let up = |named, dependencies| {
        let options = UpOptions {
            recreate: Recreate {
                named,
                dependencies,
            },
            ..UpOptions::default()
        };
        shop.compose().up(&keys("app"), &options).unwrap();
        shop.take_changes()
    };
    assert_eq!(up(true, true), ["deploy shop_app", "deploy shop_db"]);
    assert_eq!(up(false, false), NOTHING);
    assert_eq!(up(true, false), ["deploy shop_app"]);
    assert_eq!(up(false, true), ["deploy shop_db"]);
    shop.swarm().complete("shop_db");
    assert_eq!(up(false, false), ["deploy shop_db"]);
}

#[test]
fn an_attached_up_ends_with_the_named_services_and_leaves_their_dependencies() {
    let shop = Shop::deployed(APP_AND_DB);
    let compose = shop.compose();
    let options = UpOptions {
        attach: Some(AttachOptions::default()),
        ..UpOptions::default()
    };
    let mut attached = compose.up(&keys("app"), &options).unwrap().unwrap();
    let followed = attached.followed_services();
    assert_eq!(followed, [shop.swarm().services["shop_app"].clone()]);
    shop.swarm().complete("shop_app");
    let end = attached.finish(&|_, _| panic!("only a watch runs commands"), &|_| Ok(()));
    assert!(matches!(end, Ok(AttachEnd::Exited)));
    assert_eq!(shop.take_changes(), NOTHING);
}

#[test]
fn scale_deploys_the_files_unless_the_key_may_only_update() {
    let shop = Shop::deployed(APP_AND_DB);
    for (replicas, change) in [(2, "deploy shop_db"), (3, "scale shop_db")] {
        let key = "db".to_owned();
        shop.compose()
            .scale(&[Scale { key, replicas }], CreateOptions::default())
            .unwrap();
        assert_eq!(shop.take_changes(), [change]);
        assert_eq!(
            shop.swarm().services["shop_db"].spec.mode.replicas(),
            replicas
        );
        shop.swarm().refusals.insert("/skep/v1/images/loads", 403);
    }
}

#[test]
fn a_command_starts_only_after_the_client_has_attached() {
    for removes in [false, true] {
        let shop = Shop::deployed(APP_AND_DB);
        let is_held = || shop.one_off().unwrap().labels.contains_key(HELD_LABEL);
        let options = RunOptions {
            removes,
            ..RunOptions::default()
        };
        let result = shop.compose().run("app", &options, |container, _| {
            assert!(container.starts_with("shop_app-run-") && is_held());
            Ok(|| {
                assert!(!is_held());
                Err(Exit::failure("the command's own result"))
            })
        });
        assert_fails_with(result, "the command's own result");
        assert_eq!(shop.one_off().is_none(), removes);
    }
}

#[test]
fn a_one_off_runs_once_beside_its_services_data_and_takes_no_port() {
    let shop = Shop::deployed(
        "services: {db: {image: busybox, volumes: ['data:/data'], ports: ['8080:80'], deploy: {replicas: 2}}}
volumes: {data: }",
    );
    let mut options = RunOptions::default();
    options.overrides.command = keys("ls /data");
    let name = shop.compose().run_detached("db", &options).unwrap();
    assert!(name.starts_with("shop-db-run-"), "{name}");
    let spec = serde_json::to_value(shop.one_off()).unwrap();
    let task = &spec["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["Args"][1], "/data");
    assert_eq!(task["ContainerSpec"]["Mounts"][0]["Source"], "shop_data");
    assert_eq!(task["Placement"]["Constraints"][0], "node.id==pi2");
    assert_eq!(task["RestartPolicy"]["Condition"], "none");
    assert!(spec["EndpointSpec"]["Ports"][0].is_null(), "{spec}");
    assert_eq!(shop.one_off().unwrap().mode.replicas(), 1);
}

#[test]
fn a_one_off_whose_command_cannot_start_is_removed() {
    for (phase, expected) in [
        (
            ServicePhase::Crashing,
            "has not run: service shop_db: it is stuck",
        ),
        (ServicePhase::Blocked, "has not run"),
    ] {
        let shop = Shop::deployed(APP_AND_DB);
        shop.swarm().stuck.insert("shop_db".to_owned(), phase);
        assert_fails_with(
            shop.compose().run_detached("app", &RunOptions::default()),
            expected,
        );
        assert_eq!(shop.one_off(), None);
    }
}

#[test]
fn a_watch_applies_each_rule_and_syncs_a_new_container_again() {
    let rules = "[{action: sync, path: www, target: /www, ignore: ['*.log']}, {action: restart, path: settings}]";
    let shop = Shop::deployed(&format!(
        "services: {{web: {{image: busybox, develop: {{watch: {rules}}}}}}}"
    ));
    shop.write("www/old", "in the image");
    shop.write("settings", "");
    let compose = shop.compose();
    let (files, _) = compose.open_to_deploy(&[]).unwrap();
    let mut watcher = Watcher::new(&files, &[], WaitOptions::default()).unwrap();
    let exec = |container: &str, command: &[String]| {
        shop.swarm()
            .changes
            .push(format!("{} in {container}", command.join(" ")));
        Ok(())
    };
    let mut watch_for_a_while = || {
        let outcome = Wait::begin()
            .timeout(Duration::from_secs(5))
            .until::<()>(|_| {
                watcher.step(&compose, &exec);
                Ok(None)
            });
        assert_eq!(outcome.unwrap(), Outcome::TimedOut);
        shop.take_changes()
    };
    shop.write("www/debug.log", "ignored");
    assert_eq!(watch_for_a_while(), NOTHING);
    shop.write("www/page", "just saved");
    assert_eq!(watch_for_a_while(), ["upload to shop_web.1"]);
    shop.write("settings", "changed");
    assert_eq!(
        watch_for_a_while(),
        ["restart shop_web", "upload to shop_web.2"]
    );
    for tar in &shop.swarm().uploads {
        let text = String::from_utf8_lossy(tar);
        assert!(text.starts_with("www/page\0") && text.contains("just saved"));
    }
    fs::remove_file(shop.directory.path().join("www/old")).unwrap();
    assert_eq!(watch_for_a_while()[0], "rm -rf /www/old in shop_web.2");
}

#[test]
fn create_leaves_new_services_stopped_and_existing_ones_alone() {
    let shop = Shop::new(APP_AND_DB);
    shop.compose()
        .up(&keys("db"), &UpOptions::default())
        .unwrap();
    shop.take_changes();
    let scale = Scale {
        key: "app".to_owned(),
        replicas: 2,
    };
    shop.compose()
        .create(&[], &CreateOptions::default(), &[scale])
        .unwrap();
    assert_eq!(shop.take_changes(), ["deploy shop_app"]);
    assert_eq!(
        shop.swarm().services["shop_app"].spec.stopped_replicas(),
        Some(2)
    );
    shop.compose().start(&[], WaitOptions::default()).unwrap();
    assert_eq!(shop.take_changes(), ["start shop_app"]);

    shop.write(
        "compose.yaml",
        "services: {agent: {image: busybox, deploy: {mode: global}}}",
    );
    shop.compose()
        .create(&[], &CreateOptions::default(), &[])
        .unwrap();
    assert!(shop.swarm().services["shop_agent"].spec.is_stopped());
}

#[test]
fn a_watch_syncs_every_kind_of_change_and_loses_none_to_a_failure() {
    let shop = Shop::deployed(
        "services: {web: {image: busybox, user: '1000', develop: {watch: [{action: sync, path: www, target: /www}]}}}",
    );
    shop.write("www/old/page", "");
    shop.write("www/script", "");
    let www = shop.directory.path().join("www");
    let compose = shop.compose();
    let (files, _) = compose.open_to_deploy(&[]).unwrap();
    let mut watcher = Watcher::new(&files, &[], WaitOptions::default()).unwrap();
    // Returns the commands of one step, and then the names in its tar.
    let mut step = |does_rm_work: bool| {
        let done = RefCell::new(Vec::new());
        watcher.step(&compose, &|_, command| {
            done.borrow_mut().push(command.join(" "));
            if does_rm_work {
                Ok(())
            } else {
                Err(Exit::quiet(1))
            }
        });
        let mut done = done.into_inner();
        let upload = shop.swarm().uploads.pop().unwrap();
        for entry in tar::Archive::new(upload.as_slice()).entries().unwrap() {
            let entry = entry.unwrap();
            let path = entry.path().unwrap().display().to_string();
            done.push(path.trim_end_matches('/').to_owned());
        }
        done
    };
    fs::rename(www.join("old"), www.join("new")).unwrap();
    assert_eq!(step(false), ["rm -rf /www/old", "www/new", "www/new/page"]);
    fs::create_dir(www.join("empty")).unwrap();
    symlink("script", www.join("link")).unwrap();
    fs::set_permissions(www.join("script"), fs::Permissions::from_mode(0o755)).unwrap();
    assert_eq!(
        step(true),
        ["rm -rf /www/old", "www/empty", "www/link", "www/script"]
    );
    shop.write("www/new/page", "saved");
    assert_eq!(step(true), ["www/new/page"]);
}

#[test]
fn a_watch_syncs_a_directory_that_appears_later_and_then_restarts() {
    let shop = Shop::deployed(
        "services: {web: {image: busybox, develop: {watch: [{action: sync+restart, path: etc, target: /etc}]}}}",
    );
    let compose = shop.compose();
    let (files, _) = compose.open_to_deploy(&[]).unwrap();
    let mut watcher = Watcher::new(&files, &[], WaitOptions::default()).unwrap();
    shop.write("etc/web.conf", "");
    watcher.step(&compose, &|_, _| Ok(()));
    assert_eq!(
        shop.take_changes(),
        ["upload to shop_web.1", "restart shop_web"]
    );
}
