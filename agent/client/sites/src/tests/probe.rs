//! The verdicts on a server's guards, for each way in which it can answer.

use super::owner::Owner;
use super::webdav::Rule::{Answer, Serve};
use super::webdav::{HANG_UP, Rule, WebDav};
use crate::probe::{PROBE_NAME, Verdict, check_server};
use Expected::{Fails, Holds, NotChecked};

const STRANGERS: &str = "strangers have no access";
const SITE: &str = "a site cannot change an order";

/// A verdict, with a part of its reason.
#[derive(Clone, Copy, Debug)]
enum Expected {
    Holds,
    Fails(&'static str),
    NotChecked(&'static str),
}

struct Channel {
    server: WebDav,
    owner: Owner,
}

impl Channel {
    fn with_upload() -> Self {
        let server = WebDav::start();
        let owner = Owner::sharing(&server, &["berlin"]);
        Self { server, owner }
    }

    /// Its owner has copied an order and a bundle to the server.
    fn without_upload() -> Self {
        let server = WebDav::start();
        let owner = Owner::new(&server.url("site"), None, &["berlin"]);
        owner.release(1).unwrap();
        for dir in ["orders", "blobs"] {
            server.state().files.extend(owner.public(dir));
        }
        Self { server, owner }
    }

    #[track_caller]
    fn assert_verdict(&self, rules: &[Rule], claim: &str, expected: Expected) {
        let before = self.server.files("");
        self.server.state().rules = rules.to_vec();
        let findings = check_server(&self.owner.dir).unwrap();
        let finding = findings
            .iter()
            .find(|finding| finding.check.claim == claim)
            .unwrap();
        let is_expected = match (&finding.verdict, expected) {
            (Verdict::Passed, Holds) => true,
            (Verdict::Failed { reason }, Fails(part))
            | (Verdict::NotChecked { reason }, NotChecked(part)) => reason.contains(part),
            _ => false,
        };
        assert!(is_expected, "{rules:?}: {finding:?} is not {expected:?}");
        self.server
            .state()
            .files
            .retain(|path, _| !path.contains(PROBE_NAME));
        assert!(
            self.server.files("") == before,
            "{rules:?}: a real file has changed"
        );
    }
}

#[test]
fn a_guard_holds_only_if_the_server_refuses_each_request() {
    let channels = [Channel::with_upload(), Channel::without_upload()];
    for (request, claim, breach) in [
        ("stranger GET blobs", STRANGERS, "anyone can read blobs/"),
        ("stranger GET orders", STRANGERS, "anyone can read orders/"),
        (
            "stranger GET reports",
            STRANGERS,
            "anyone can read reports/",
        ),
        ("stranger PUT reports", STRANGERS, "write to reports/"),
        ("stranger PUT orders", STRANGERS, "write to orders/"),
        ("site PUT orders", SITE, "it can write to orders/"),
        ("site PUT blobs", SITE, "it can write to blobs/"),
        ("site COPY reports", SITE, "it can COPY a report"),
        ("site MOVE reports", SITE, "it can MOVE a report"),
    ] {
        for (rule, expected) in [
            (Serve(request), Fails(breach)),
            (Answer(request, 403), Holds),
            (Answer(request, HANG_UP), NotChecked("/shops/")),
            (Answer(request, 302), NotChecked("302 Found")),
        ] {
            for channel in &channels {
                channel.assert_verdict(&[rule], claim, expected);
            }
        }
    }
}

#[test]
fn an_error_is_no_refusal() {
    let channel = Channel::without_upload();
    for (status, expected) in [
        (401, Holds),
        (405, Holds),
        (501, Holds),
        (400, NotChecked("400 Bad")),
        (409, NotChecked("409 Conflict")),
        (503, NotChecked("503 Service")),
    ] {
        channel.assert_verdict(&[Answer("site DELETE orders", status)], SITE, expected);
    }
}

#[test]
fn a_404_is_a_refusal_only_for_a_file_that_exists() {
    let with_upload = Channel::with_upload();
    let without_upload = Channel::without_upload();
    for (rule, claim, with_probe_files, without_them) in [
        (Answer("stranger GET *", 404), STRANGERS, Holds, Holds),
        (
            Answer("site PUT orders", 404),
            SITE,
            Holds,
            NotChecked("404 Not"),
        ),
        (
            Serve("site DELETE *"),
            SITE,
            Fails("it can delete in orders/"),
            NotChecked("does not refuse DELETE"),
        ),
    ] {
        with_upload.assert_verdict(&[rule], claim, with_probe_files);
        without_upload.assert_verdict(&[rule], claim, without_them);
    }
}

#[test]
fn no_guard_holds_without_something_to_try_it_with() {
    let channel = Channel::with_upload();
    channel.assert_verdict(
        &[Answer("site * *", 401)],
        SITE,
        NotChecked("able to report"),
    );
    for claim in [STRANGERS, SITE] {
        channel.assert_verdict(&[Answer("* * *", HANG_UP)], claim, NotChecked(""));
    }

    let channel = Channel::without_upload();
    channel.server.state().files = channel.owner.public("orders");
    for claim in [STRANGERS, SITE] {
        channel.assert_verdict(
            &[Serve("stranger GET blobs")],
            claim,
            NotChecked("no file of blobs/"),
        );
    }
}

#[test]
fn a_server_that_never_serves_two_requests_in_a_row_takes_a_roster_and_a_release() {
    let server = WebDav::start();
    server.state().pause_min = std::time::Duration::from_millis(60);
    let owner = Owner::sharing(&server, &["berlin"]);
    owner.release(1).unwrap();
    assert_eq!(server.files("orders"), owner.public("orders"));
    let blobs = server.files("blobs");
    assert!(blobs.keys().any(|path| !path.contains(PROBE_NAME)));
}
