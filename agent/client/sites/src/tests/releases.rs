//! A release is checked, planned, given to its waves, and undone.

use super::assert_fails;
use super::owner::{Owner, files_in, value};
use super::webdav::{PASSWORD, WebDav};
use crate::members::{self, NamedSites};
use crate::plan::ServiceChange;
use crate::release::{Secrecy, release_bundle};
use crate::rollouts::{self, Pin, PinOptions};
use crate::set::{self, Changes, SetOptions};
use skep_model::site::JobState;
use skep_site_control::{Rollback, Settings};

const SITES: [&str; 2] = ["berlin", "paris"];

/// Both sites run `shop.1.skep`.
fn with_running_sites(server: &WebDav) -> Owner {
    let owner = Owner::sharing(server, &SITES);
    owner.release(1).unwrap();
    for site in SITES {
        owner.report(server, site, JobState::Running);
    }
    owner.step().unwrap();
    owner
}

#[test]
fn a_wave_opens_once_the_one_before_it_runs() {
    let server = WebDav::start();
    let owner = with_running_sites(&server);
    owner.release_in_waves(2, "0");
    owner.step().unwrap();
    assert_eq!(owner.ordered_release("berlin"), "shop.2.skep");
    assert_eq!(owner.ordered_release("paris"), "shop.1.skep");
    owner.report(&server, "berlin", JobState::Running);
    owner.step().unwrap();
    assert_eq!(owner.ordered_release("paris"), "shop.2.skep");
    assert!(server.files("orders") == owner.public("orders"));
}

#[test]
fn a_failure_halts_the_rollout_and_a_rollback_undoes_it() {
    let server = WebDav::start();
    let owner = with_running_sites(&server);
    owner.release_in_waves(2, "0");
    owner.report(&server, "berlin", JobState::Failed);
    assert!(owner.step().unwrap().is_halted);
    let rolled_back =
        rollouts::roll_back(&owner.dir, Rollback::default(), owner.preview()).unwrap();
    assert_eq!(rolled_back.returning["shop.1.skep"], ["berlin"]);
    for site in SITES {
        assert_eq!(owner.ordered_release(site), "shop.1.skep");
    }
}

#[test]
fn a_pinned_site_gets_a_release_only_when_its_pin_is_removed() {
    let server = WebDav::start();
    let owner = with_running_sites(&server);
    let pin = |pin| {
        let options = PinOptions {
            pin,
            ignores_window: false,
            is_forced: false,
            secrecy: Secrecy::default(),
            preview: owner.preview(),
        };
        rollouts::pin(&owner.dir, "paris", &options)
    };
    assert!(pin(Pin::Present).unwrap().is_pinned);
    owner.release(2).unwrap();
    owner.report(&server, "berlin", JobState::Running);
    owner.step().unwrap();
    assert_eq!(owner.ordered_release("paris"), "shop.1.skep");
    assert!(!pin(Pin::Remove).unwrap().is_pinned);
    assert_eq!(owner.ordered_release("paris"), "shop.2.skep");
}

#[test]
fn a_value_reaches_an_order_only_if_the_site_could_deploy_it() {
    let project = "x-skep-site: [PORT]\nservices: {web: {image: IMAGE, restart: always, ports: ['${PORT}:80']}}";
    let owner = Owner::with_sticks(&["berlin"]);
    let port = || owner.order("berlin").deployment.unwrap().values["PORT"].clone();
    let mut options = owner.options();
    assert_fails(
        owner.release_project(project, &options),
        "no value for PORT",
    );
    options.defaults = value("PORT", "80");
    owner.release_project(project, &options).unwrap();

    let before = files_in(&owner.dir, ".");
    assert_fails(owner.set("berlin", &value("PORT", "http")), "site berlin");
    assert!(files_in(&owner.dir, ".") == before);
    owner.set("berlin", &value("PORT", "81")).unwrap();
    assert_eq!(port(), "81");
    rollouts::roll_back(&owner.dir, Rollback::default(), owner.preview()).unwrap();
    assert_eq!(port(), "80");
}

#[test]
fn a_dry_run_plans_each_service_and_changes_no_file() {
    let old = "services: {a: {image: IMAGE, restart: always}, b: {image: IMAGE, restart: always, volumes: [/data]}, c: {image: IMAGE, restart: always}}";
    let new = "services: {b: {image: IMAGE, restart: always}, c: {image: IMAGE, restart: always}, d: {image: IMAGE, restart: always}}";
    let owner = Owner::with_sticks(&["berlin"]);
    let mut options = owner.options();
    owner.release_project(old, &options).unwrap();
    let before = files_in(&owner.dir, ".");
    options.preview.is_dry_run = true;
    owner.release_project(new, &options).unwrap();
    assert!(files_in(&owner.dir, ".") == before);
    let planned = owner.planned.take().groups.remove(0).change.services;
    let changes: Vec<_> = planned
        .iter()
        .map(|service| (service.name.as_str(), service.change))
        .collect();
    assert_eq!(
        changes,
        [
            ("b", ServiceChange::NewSettings),
            ("c", ServiceChange::Unchanged),
            ("d", ServiceChange::New),
            ("a", ServiceChange::Removed)
        ]
    );
    assert_eq!(planned[0].lost_mounts, ["/data"]);
}

#[test]
fn no_release_has_a_key_or_a_secret_in_a_layer() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &[]);
    let long = "correct horse battery staple\n";
    let rows = "name,CITY,secret.short,secret.long\nberlin,Bonn,short.txt,long.txt\n";
    owner.write("short.txt", "hunter2\n");
    owner.write("long.txt", long);
    let spreadsheet = owner.write("sites.csv", rows);
    let named = NamedSites::read(&[], Some(&spreadsheet), &Settings::default()).unwrap();
    members::add(&owner.dir, &named).unwrap();
    let webhook = server.url("alerts").replace(PASSWORD, "topic");
    let mut with_webhook = SetOptions::default();
    with_webhook.channel.webhook = Some(&webhook);
    set::set(
        &owner.dir,
        &Changes::Defaults(value("DB_PASSWORD", "of-twelve-bytes")),
        &with_webhook,
    )
    .unwrap();

    let release = |text: &str, public: &[String]| {
        let mut options = owner.options();
        options.secrecy.public = public;
        release_bundle(&owner.dir, &owner.bundle(1, text.as_bytes()), &options)
    };
    let file = |path| std::fs::read_to_string(owner.dir.join(path)).unwrap();
    for (text, found) in [
        (file("roster.json"), "the key that signs the orders"),
        (
            format!("curl -u owner:{PASSWORD}"),
            "the password of --upload",
        ),
        ("db=of-twelve-bytes".to_owned(), "the value of DB_PASSWORD"),
        (format!("curl {webhook}"), "the URL of the webhook"),
        (file("recovery.key"), "the recovery key"),
        (
            file("sites/berlin/founder/site.json"),
            "the key of site berlin",
        ),
        ("hunter2\n".to_owned(), "the secret short of site berlin"),
        (
            format!("before\n{long}after\n"),
            "the secret long of site berlin",
        ),
        (rows.to_owned(), "the spreadsheet"),
    ] {
        assert_fails(release(&text, &[]), &format!(" has {found}"));
    }
    for path in [
        "sites.key",
        "sites/berlin/founder/founder.pem",
        "sites/berlin/admin.access",
        "sites/berlin/member/join-token",
    ] {
        assert_fails(release(&file(path), &[]), &format!(" has {path}"));
    }
    assert!(server.files("blobs").is_empty());
    release("hunter2 is a meme\n", &[]).unwrap();
    release(long, &["long".to_owned()]).unwrap();
}
