//! What the owner makes of reports that are wrong, or that the server does not give.

use super::assert_fails;
use super::owner::Owner;
use super::webdav::{Rule, WebDav};
use crate::filter::Filter;
use crate::members::{self, NamedSites};
use crate::survey::Survey;
use skep_model::site::JobState;
use skep_site_control::{Settings, SiteState};

#[test]
fn no_wrong_report_opens_a_wave() {
    let server = WebDav::start();
    let owner = Owner::sharing(&server, &["berlin", "paris", "rome"]);
    let served = |path: &str| server.state().files[path].clone();
    owner.release(1).unwrap();
    owner.report(&server, "berlin", JobState::Running);
    let older = served("reports/berlin");
    for site in ["berlin", "paris"] {
        owner.report(&server, site, JobState::Running);
    }
    let last = served("reports/berlin");
    owner.release_in_waves(2, "1");
    for (file, reason) in [
        (older.clone(), "older than one before it"),
        (served("reports/paris"), "not written by this site"),
        (last[..100].to_vec(), "cut short"),
        (vec![0; 20_000_000], "more than 16384 bytes"),
        (served("orders/berlin"), "it is no report"),
        (last.clone(), ""),
    ] {
        // An older report is no refused file, and the step itself is its cure.
        let is_refused = file != older && file != last;
        server
            .state()
            .files
            .insert("reports/berlin".to_owned(), file);
        let stepped = crate::step::step(&owner.dir).unwrap();
        assert!(stepped.failure.is_none() && !stepped.rollout.is_halted);
        let is_named = stepped
            .refused_report
            .is_some_and(|report| report.reason.contains(reason));
        assert_eq!(is_named, is_refused, "{reason}");
        let rollout = stepped.rollout.description.unwrap();
        assert!(rollout.contains("in wave 1 of 2"), "{reason}: {rollout}");
        let survey = Survey::read(&owner.dir, None).unwrap();
        let sites = survey.sites(&Filter::default());
        assert_eq!(sites[0].standing.state, SiteState::Silent);
        let berlin = sites.iter().find(|site| site.name == "berlin").unwrap();
        assert!(berlin.message().contains(reason), "{}", berlin.message());
    }
}

#[test]
fn a_server_that_serves_no_report_fails_the_step_and_blames_no_site() {
    let server = WebDav::start();
    let owner = Owner::new(&server.url("site"), None, &[]);
    let names: Vec<_> = (1..=50).map(|number| format!("shop-{number}")).collect();
    members::add(
        &owner.dir,
        &NamedSites::read(&names, None, &Settings::default()).unwrap(),
    )
    .unwrap();
    for name in &names {
        server
            .state()
            .files
            .insert(format!("reports/{name}"), vec![b'x'; 500]);
    }
    owner.step().unwrap();
    for status in [503, 429, 401] {
        server.state().rules = vec![Rule::Answer("* GET reports", status)];
        let failure = owner.step().err().unwrap().message;
        assert!(
            failure.contains("50 of 50 reports are not read"),
            "{failure}"
        );
        assert!(
            failure.contains(&format!("the server answers {status}")),
            "{failure}"
        );
    }
    let survey = Survey::read(&owner.dir, None).unwrap();
    let mut sites = survey.sites(&Filter::default());
    sites.retain(|site| site.message().contains("it is no report"));
    assert_eq!(sites.len(), 50);
    assert_fails(survey.check_complete(), "reports are not read");
}
