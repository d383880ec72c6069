//! A command names what it changes, loses no value unasked, and revives no secret.

use super::assert_fails;
use super::owner::{Owner, files_in, value};
use super::webdav::WebDav;
use crate::members::{self, NamedSites};
use crate::plan::Preview;
use crate::release::Secrecy;
use crate::rollouts::{self, Pin, PinOptions};
use crate::{removal, set, settings};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_console::exit::CliResult;
use skep_model::site::JobState;
use skep_site_control::{Rollback, Settings};

const WITH_TOKEN: &str = "services: {web: {image: IMAGE, restart: always, secrets: [token]}}\nsecrets: {token: {file: token.txt}}";

fn release(owner: &Owner, project: &str) -> CliResult {
    owner.release_project(project, &owner.options()).map(drop)
}

/// Returns the lines of the last plan.
fn planned(owner: &Owner) -> Vec<String> {
    let mut lines = Vec::new();
    for group in owner.planned.take().groups {
        for service in group.change.services {
            let details = service.details.into_iter();
            lines.extend(details.map(|detail| format!("{} {}", service.name, detail.phrase)));
        }
        lines.extend(group.change.details.into_iter().map(|detail| detail.phrase));
    }
    lines
}

#[test]
fn an_unset_variable_takes_no_value_from_the_sites() {
    let config = "configs: [c]}}\nconfigs: {c: {content: 'a ${PW}'";
    for (keys, rest_of_env, loss) in [
        ("environment: {DB: '${PW}'}", "", "variable DB emptied"),
        (
            "environment: ['DB=db://u:${PW}@db']",
            "",
            "variable DB changed",
        ),
        ("environment: {DB: '${PW:-}'}", "", "variable DB emptied"),
        (
            "environment: {DB: '${PW:-guest}'}",
            "",
            "variable DB changed",
        ),
        ("environment: [PW]", "", "variable PW emptied"),
        (
            "environment: {DB: $URL}",
            "URL=db://${PW}@db",
            "variable DB changed",
        ),
        ("env_file: made.env", "", "variable MADE changed"),
        ("command: [run, '--key=${PW}']", "", "command changed"),
        ("labels: {key: $PW}", "", "label key changed"),
        (config, "", "config c changed"),
    ] {
        let project = format!("services: {{web: {{image: IMAGE, restart: always, {keys}}}}}");
        let owner = Owner::with_sticks(&["berlin"]);
        owner.write("made.env", "MADE=a${PW}");
        owner.write(".env", &format!("PW=hunter2\n{rest_of_env}"));
        release(&owner, &project).unwrap();
        owner.write(".env", rest_of_env);
        let before = files_in(&owner.dir, ".");
        for _ in 0..2 {
            let refusal = format!("PW is not set: service web: {loss}, at site berlin");
            assert_fails(release(&owner, &project), &refusal);
        }
        if loss.starts_with("variable") {
            let renamed = project.replace("web", "app");
            assert_fails(release(&owner, &renamed), "PW is not set: service app");
        }
        assert!(files_in(&owner.dir, ".") == before);
        owner.write(".env", &format!("PW=\n{rest_of_env}"));
        release(&owner, &project).unwrap();
        assert_eq!(planned(&owner), [format!("web {loss}")]);
        // The sites have no such value any more.
        owner.write(".env", rest_of_env);
        release(&owner, &project.replace("db://u", "db://other")).unwrap();
    }
}

#[test]
fn a_default_may_be_edited_and_an_optional_file_may_not_vanish() {
    let project = |level: &str| {
        let keys = format!("environment: {{LEVEL: '${{LEVEL:-{level}}}'}}");
        format!(
            "services: {{web: {{image: IMAGE, restart: always, {keys}, env_file: [{{path: a.env, required: false}}]}}}}"
        )
    };
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    owner.write("a.env", "KEY=hunter2");
    release(&owner, &project("info")).unwrap();
    release(&owner, &project("debug")).unwrap();
    assert_eq!(planned(&owner), ["web variable LEVEL changed"]);

    let checkout = owner.colleague();
    let refusal = "the env file a.env is missing: service web: variable KEY removed";
    assert_fails(release(&checkout, &project("debug")), refusal);
    server
        .state()
        .files
        .retain(|path, _| !path.starts_with("blobs/"));
    assert_fails(
        release(&owner.colleague(), &project("debug")),
        "cannot be read",
    );
}

fn token(owner: &Owner, site: &str) -> String {
    let secrets = owner.order(site).deployment.unwrap().secrets;
    String::from_utf8(STANDARD.decode(&secrets["token"]).unwrap()).unwrap()
}

fn set_token(owner: &Owner, content: &str) {
    let mut given = Settings::default();
    settings::set_secret_bytes(&mut given, "token", content.as_bytes());
    owner.set("berlin", &given).unwrap();
}

/// Berlin has run `shop.1.skep` with the token `leaked`, and has been given `shop.2.skep` with `new`.
fn with_replaced_token(server: &WebDav) -> Owner {
    let owner = Owner::sharing(server, &["berlin"]);
    owner.write("token.txt", "leaked");
    release(&owner, WITH_TOKEN).unwrap();
    owner.report(server, "berlin", JobState::Running);
    owner.write("token.txt", "new");
    release(&owner, WITH_TOKEN).unwrap();
    assert_eq!(planned(&owner), ["web secret token changed"]);
    owner
}

#[test]
fn a_pinned_site_that_keeps_a_replaced_secret_is_named() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin", "paris"]);
    owner.write("token.txt", "leaked");
    release(&owner, WITH_TOKEN).unwrap();
    for name in ["berlin", "paris"] {
        owner.report(&server, name, JobState::Running);
    }
    let options = PinOptions {
        pin: Pin::Present,
        ignores_window: false,
        is_forced: false,
        secrecy: Secrecy::default(),
        preview: owner.preview(),
    };
    rollouts::pin(&owner.dir, "berlin", &options).unwrap();
    owner.write("token.txt", "new");
    release(&owner, WITH_TOKEN).unwrap();
    let is_named = |name: &str| {
        let roster = owner.roster();
        let standing = roster.standing(&roster.sites[name], 0);
        standing.message.contains("keeps the replaced secret token")
    };
    assert!(is_named("berlin") && !is_named("paris"));
    set_token(&owner, "new");
    assert!(!is_named("berlin"));
}

fn roll_back(owner: &Owner, is_of_release: bool, gives_old_secrets: bool) -> CliResult {
    let rollback = Rollback {
        is_of_release,
        gives_old_secrets,
        ignores_windows: false,
    };
    rollouts::roll_back(&owner.dir, rollback, owner.preview()).map(drop)
}

#[test]
fn a_site_that_goes_back_keeps_the_newer_secret_unless_the_owner_wants_the_old() {
    let ways: [fn(&Owner, bool); 3] = [
        |owner, gives_old| roll_back(owner, false, gives_old).unwrap(),
        |owner, gives_old_secrets| {
            let options = PinOptions {
                pin: Pin::Present,
                ignores_window: false,
                is_forced: false,
                secrecy: Secrecy {
                    gives_old_secrets,
                    ..Secrecy::default()
                },
                preview: owner.preview(),
            };
            rollouts::pin(&owner.dir, "berlin", &options).unwrap();
        },
        |owner, gives_old| {
            owner.write("token.txt", "leaked");
            let mut options = owner.options();
            options.secrecy.gives_old_secrets = gives_old;
            owner.release_project(WITH_TOKEN, &options).unwrap();
        },
    ];
    for go_back in ways {
        for (gives_old, expected) in [(false, "new"), (true, "leaked")] {
            let server = WebDav::start();
            let owner = with_replaced_token(&server);
            go_back(&owner, gives_old);
            assert_eq!(owner.ordered_release("berlin"), "shop.1.skep");
            assert_eq!(token(&owner, "berlin"), expected);
            assert_eq!(owner.planned.borrow().kept_secrets.is_empty(), gives_old);
            assert_eq!(planned(&owner).is_empty(), !gives_old);
        }
    }
}

#[test]
fn a_kept_secret_reaches_new_and_returning_sites_until_another_is_given() {
    let server = WebDav::start();
    let owner = with_replaced_token(&server);
    roll_back(&owner, false, false).unwrap();
    let berlin = ["berlin".to_owned()];
    removal::remove(&owner.dir, &berlin).unwrap();
    owner.add("paris").unwrap();
    removal::undo(&owner.dir, &berlin, owner.preview()).unwrap();
    assert_eq!(planned(&owner), [""; 0]);
    assert_eq!(
        [token(&owner, "berlin"), token(&owner, "paris")],
        ["new"; 2]
    );
    owner.write("token.txt", "leaked");
    let edited = WITH_TOKEN.replace("secrets: [", "user: '1', secrets: [");
    assert_fails(release(&owner, &edited), "token that was replaced at sites");
    owner.write("token.txt", "third");
    release(&owner, WITH_TOKEN).unwrap();
    assert_eq!(token(&owner, "berlin"), "third");
    set_token(&owner, "leaked");
    assert_eq!(token(&owner, "berlin"), "leaked");
}

#[test]
fn a_release_is_undone_alone_and_the_later_changes_can_still_be() {
    let server = WebDav::start();
    let owner = with_replaced_token(&server);
    set_token(&owner, "own");
    owner.set("berlin", &value("CITY", "Bonn")).unwrap();

    let stored = server.state().files.clone();
    let preview = Preview {
        is_dry_run: true,
        ..owner.preview()
    };
    let of_release = Rollback {
        is_of_release: true,
        ..Rollback::default()
    };
    let roster = owner.roster();
    rollouts::roll_back(&owner.dir, of_release, preview).unwrap();
    assert!(server.state().files == stored && owner.roster() == roster);

    roll_back(&owner, true, false).unwrap();
    assert_eq!(owner.ordered_release("berlin"), "shop.1.skep");
    assert_eq!(token(&owner, "berlin"), "own");
    assert_fails(roll_back(&owner, true, false), "undone already");
    roll_back(&owner, false, false).unwrap();
    assert!(owner.roster().sites["berlin"].settings.values.is_empty());
    assert_fails(
        roll_back(&owner, false, false),
        "secret token back to site berlin",
    );
    roll_back(&owner, false, true).unwrap();
    assert_eq!(token(&owner, "berlin"), "new");
    assert_eq!(planned(&owner), ["web secret token changed"]);
    assert_fails(roll_back(&owner, false, true), "no change is left");
}

#[test]
fn a_row_of_sums_is_a_site_only_if_that_was_added_by_name() {
    let owner = Owner::with_sticks(&[]);
    let sheet = owner.write("sites.csv", "name,TILLS\nayr,2\nbath,3\nTotal,5\n");
    let named = NamedSites::read(&[], Some(&sheet), &Settings::default()).unwrap();
    assert_fails(
        members::add(&owner.dir, &named),
        "row 4: \"Total\" looks like a sum",
    );
    assert!(owner.roster().sites.is_empty());
    owner.add("Total").unwrap();
    assert_eq!(
        members::add(&owner.dir, &named).unwrap().names,
        ["ayr", "bath"]
    );
}

#[test]
fn a_plan_names_a_password_that_goes_back_and_refuses_a_blank_secret() {
    for (variable, is_password) in [
        ("DB_PASS: $VALUE", true),
        ("DB: $PW", true),
        ("DB: 'db://shop:${VALUE}@db'", true),
        ("DB: $VALUE", false),
    ] {
        let server = WebDav::start();
        let owner = Owner::sharing(&server, &["berlin"]);
        let project = format!(
            "services: {{web: {{image: IMAGE, restart: always, environment: {{{variable}}}}}}}"
        );
        for number in 1..=2 {
            owner.write(".env", &format!("PW=hunter{number}\nVALUE=sesame{number}"));
            release(&owner, &project).unwrap();
            assert!(!owner.planned.borrow().groups[0].change.goes_back);
            owner.report(&server, "berlin", JobState::Running);
        }
        roll_back(&owner, false, false).unwrap();
        let change = owner.planned.take().groups.remove(0).change;
        assert!(change.goes_back);
        assert_eq!(
            !change.changed_passwords.is_empty(),
            is_password,
            "{variable}"
        );
    }

    let server = WebDav::start();
    let owner = with_replaced_token(&server);
    owner.write("token.txt", "\n");
    assert_fails(
        release(&owner, WITH_TOKEN),
        "token would be blank at site berlin",
    );
    let mut blank = Settings::default();
    settings::set_secret_bytes(&mut blank, "token", b"\r\n");
    assert_fails(owner.set("berlin", &blank), "token would be blank");
    assert_eq!(token(&owner, "berlin"), "new");
}

#[test]
fn a_site_that_has_failed_tries_again_however_its_secret_is_set_again() {
    for waves in [None, Some("100%"), Some("1,100%")] {
        let server = WebDav::start();
        let owner = with_replaced_token(&server);
        let mut defaults = Settings::default();
        settings::set_secret_bytes(&mut defaults, "token", b"third");
        let changes = set::Changes::Defaults(defaults);
        set::set(&owner.dir, &changes, &set::SetOptions::default()).unwrap();
        let mut options = set::SetOptions::default();
        options.rollout.waves = waves;
        for (state, is_retried) in [(JobState::Running, false), (JobState::Failed, true)] {
            owner.report(&server, "berlin", state);
            let serial = owner.order("berlin").serial;
            set::set(&owner.dir, &changes, &options).unwrap();
            assert_eq!(
                owner.order("berlin").serial > serial,
                is_retried,
                "{waves:?}"
            );
        }
    }
}

#[test]
fn a_secret_that_has_never_worked_is_not_kept() {
    let ways: [fn(&Owner); 2] = [
        |owner| roll_back(owner, false, false).unwrap(),
        |owner| {
            owner.write("token.txt", "leaked");
            release(owner, WITH_TOKEN).unwrap();
        },
    ];
    for go_back in ways {
        let server = WebDav::start();
        let owner = with_replaced_token(&server);
        owner.report_failure(&server, "berlin");
        go_back(&owner);
        assert_eq!(token(&owner, "berlin"), "leaked");
    }
}

#[test]
fn a_step_names_the_sites_that_lack_a_secret_which_all_got_at_once() {
    let server = WebDav::start();
    let owner = with_replaced_token(&server);
    owner.report(&server, "berlin", JobState::Running);
    set_token(&owner, "third");
    let late = owner.step().unwrap();
    assert!(!late.has_failed_values);
    assert!(
        late.description
            .unwrap()
            .ends_with("are unconfirmed at berlin.")
    );
    owner.report_failure(&server, "berlin");
    let failed = owner.step().unwrap();
    assert!(failed.has_failed_values);
    assert!(
        failed
            .description
            .unwrap()
            .ends_with("have failed at berlin.")
    );
    roll_back(&owner, false, false).unwrap();
    assert_eq!(token(&owner, "berlin"), "new");
}
