//! Several directories share one roster, through a server that may refuse or lose files.

use super::assert_fails;
use super::owner::{Owner, files_in, value};
use super::webdav::{Files, PASSWORD, Rule, WebDav};
use crate::members::{self, NamedSites};
use crate::set::{self, Changes, SetOptions};
use crate::sharing::{OnConflict, REFUSE, change};
use crate::{cards, channel, requests};
use skep_model::site::JobState;
use skep_site_control::Settings;

/// Returns the name of the release that the server's roster has for berlin.
fn wanted(owner: &Owner) -> Option<String> {
    let roster = owner.roster();
    let job = roster.sites["berlin"].release.as_ref()?;
    Some(roster.releases[&job.target].name.clone())
}

#[test]
fn an_overtaken_command_starts_again_unless_it_would_replace_a_release() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    let overtaken = |on_conflict, number: u8| {
        let mut colleague = Some(owner.colleague());
        change(&owner.dir, on_conflict, |directory| {
            if let Some(colleague) = colleague.take() {
                colleague.release(number).unwrap();
            }
            directory.roster.defaults.poll_seconds = Some(number.into());
            directory.publish()
        })
    };
    overtaken(OnConflict::Merge, 1).unwrap();
    assert_eq!(owner.ordered_release("berlin"), "shop.1.skep");
    assert_fails(overtaken(REFUSE, 2), "this one has changed nothing");
    assert_eq!(wanted(&owner).unwrap(), "shop.2.skep");
    assert_eq!(owner.roster().defaults.poll_seconds, Some(1));
}

#[test]
fn a_failed_upload_changes_nothing_or_is_finished_by_the_next_step() {
    let server = WebDav::start();
    let owner = Owner::without_channel();
    let url = server.url("site");
    let upload = server.url("owner");
    assert_fails(
        owner.init(&url, Some(&upload.replace(PASSWORD, "wrong"))),
        "401",
    );
    assert_fails(
        owner.init(&upload, Some(&upload)),
        "has the user of --upload",
    );
    owner.init(&url, Some(&upload)).unwrap();
    owner.add("berlin").unwrap();
    for (refused, reason, release) in [
        ("owner PUT blobs", "nothing was changed", None),
        ("owner PUT roster", "failed to store the roster", None),
        (
            "owner PUT orders",
            "not all orders are uploaded",
            Some("shop.1.skep"),
        ),
    ] {
        server.state().rules = vec![Rule::Answer(refused, 405)];
        assert_fails(owner.release(1), reason);
        assert_eq!(wanted(&owner).as_deref(), release, "{refused}");
    }
    assert!(server.files("orders") != owner.public("orders"));
    server.state().rules.clear();
    owner.colleague().step().unwrap();
    assert!(server.files("orders") == owner.public("orders"));
}

#[test]
fn a_server_gets_back_all_that_it_has_lost_even_if_cron_comes_first() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    owner.release(1).unwrap();
    let backup = server.files("");
    owner.add("paris").unwrap();
    owner.release(2).unwrap();
    let cron = owner.colleague();
    cron.step().unwrap();
    let losses: [&dyn Fn(&mut Files); 3] = [
        &|files| files.clone_from(&backup),
        &|files| files.clear(),
        &|files| files.retain(|path, _| !path.starts_with("blobs/")),
    ];
    for lose in losses {
        lose(&mut server.state().files);
        for _ in 0..2 {
            assert_fails(cron.step(), "the server has lost files");
        }
        owner.step().unwrap();
        cron.step().unwrap();
        assert!(cron.roster().sharing.unwrap().lost_cards.is_empty());
        let newcomer = owner.colleague();
        cards::pull(&newcomer.dir, &[]).unwrap();
        assert!(files_in(&newcomer.dir, "sites") == files_in(&owner.dir, "sites"));
    }
}

#[test]
fn the_server_keeps_the_bundles_in_use_and_no_others() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    for number in 1..=5 {
        owner.colleague().release(number).unwrap();
    }
    owner.step().unwrap();
    cards::pull(&owner.dir, &[]).unwrap();
    let blobs = server.files("blobs");
    assert!(blobs == owner.public("blobs"));
    let is_kept = |number: &u8| {
        let bundle = std::fs::read(owner.bundle(*number, b"page")).unwrap();
        blobs.values().any(|blob| *blob == bundle)
    };
    assert_eq!((1..=5).filter(is_kept).collect::<Vec<_>>(), [5]);
}

#[test]
fn a_spreadsheet_that_would_replace_a_colleagues_value_is_stopped_once() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &[]);
    let all = owner.write("sites.csv", "name,CITY\nberlin,old\nparis,old\n");
    let paris = owner.write("paris.csv", "name,CITY\nparis,mine\n");
    let rows = |path| NamedSites::read(&[], Some(path), &Settings::default()).unwrap();
    let set_from = |path| {
        set::set(
            &owner.dir,
            &Changes::Sites(rows(path)),
            &SetOptions::default(),
        )
    };
    let city = || owner.roster().sites["berlin"].settings.values["CITY"].clone();
    members::add(&owner.dir, &rows(all.as_str())).unwrap();
    owner
        .colleague()
        .set("berlin", &value("CITY", "newer"))
        .unwrap();
    set_from(&paris).unwrap();

    assert_fails(set_from(&all), "has set CITY at berlin, and");
    assert_eq!(city(), "newer");
    set_from(&all).unwrap();
    assert_eq!(city(), "old");
}

#[test]
fn a_new_key_locks_out_the_old_one_and_withdraws_its_commands() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin"]);
    owner.release(1).unwrap();
    owner.report(&server, "berlin", JobState::Running);
    let former_colleague = owner.colleague();
    let command = requests::SiteCommand {
        args: vec!["ps".to_owned()],
        project_index: None,
    };
    let everywhere = requests::Selection::default();
    requests::request_command(&former_colleague.dir, &everywhere, &command).unwrap();
    let file = owner.dir.join("recovery.key");
    let recovery = skep_project::keys::read_secret_key(file.to_str().unwrap()).unwrap();
    let rekeyed = channel::rekey(&owner.dir, &recovery).unwrap();
    assert_eq!(rekeyed.withdrawn["berlin"][0].args, ["ps"]);
    assert!(owner.order("berlin").commands.is_empty());
    assert_fails(former_colleague.step(), "get the present sites.key");
    owner.colleague().step().unwrap();
}
