//! What counts as a secret among a site's values: no release may hold it, and no report shows it.

use super::assert_fails;
use super::owner::Owner;
use super::webdav::WebDav;
use crate::filter::Filter;
use crate::release::release_bundle;
use crate::survey::Survey;
use skep_model::site::Report;
use skep_site_control::Settings;

const PASSWORD: &str = "correct-horse-9";

/// Returns an owner whose site has this value. `PASSWORD` in it stands for the password.
fn owner_with_value(server: &WebDav, name: &str, value: &str) -> Owner {
    let owner = Owner::sharing(server, &["berlin"]);
    let mut settings = Settings::default();
    let value = value.replace("PASSWORD", PASSWORD);
    settings.values.insert(name.to_owned(), value);
    owner.set("berlin", &settings).unwrap();
    owner
}

#[test]
fn a_password_in_any_value_is_kept_out_of_releases_and_reports() {
    for (name, value) in [
        ("DB_PASS", "PASSWORD"),
        ("REPOSITORY", "rest:https://berlin:PASSWORD@host/berlin"),
        ("DATABASE", "host=db password=PASSWORD"),
    ] {
        let server = WebDav::start();
        let owner = owner_with_value(&server, name, value);
        let bundle = owner.bundle(1, format!("login {PASSWORD} now").as_bytes());
        assert_fails(
            release_bundle(&owner.dir, &bundle, &owner.options()),
            &format!("has the value of {name}"),
        );

        let report = Report {
            serial: owner.order("berlin").serial,
            problem: format!("the database refuses {PASSWORD}"),
            ..Report::default()
        };
        let file = skep_channel::seal_report(&owner.enrolment("berlin"), report).unwrap();
        let path = skep_channel::report_path("berlin");
        server.state().files.insert(path, file);
        let survey = Survey::read(&owner.dir, None).unwrap();
        let message = survey.sites(&Filter::default())[0].message();
        assert!(message.contains("refuses (hidden)"), "{name}: {message}");
    }
}
