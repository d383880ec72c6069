//! Hides a site's secrets in what that site reports, such as the last lines of a failed task.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_model::secrecy;
use skep_model::site::Report;
use skep_site_control::Roster;

/// The secrets that the owner has given to one site, also inside its values.
pub(crate) struct SiteSecrets {
    known: Vec<String>,
}

impl SiteSecrets {
    pub(crate) fn of(roster: &Roster, site: &str) -> Self {
        let mut known = Vec::new();
        let Some(member) = roster.sites.get(site) else {
            return Self { known };
        };
        // A site may still run an earlier release, and a change of values may not have reached it.
        let own = [
            roster.settings_of(member),
            roster.newest_settings_of(member),
        ];
        let releases = || roster.releases.values();
        let mut contents: Vec<String> = Vec::new();
        for release in releases() {
            contents.extend(release.bundled_secrets.values().cloned());
            contents.extend(member.kept_with(release, &release.sealed).into_values());
        }
        for settings in own.iter().chain(releases().map(|release| &release.sealed)) {
            for (name, value) in &settings.values {
                let secrets = secrecy::secrets_of(name, value);
                known.extend(secrets.into_iter().map(str::to_owned));
            }
            contents.extend(settings.secrets.values().cloned());
        }
        let decode = |content: &String| String::from_utf8(STANDARD.decode(content).ok()?).ok();
        known.extend(contents.iter().filter_map(decode));
        Self { known }
    }

    pub(crate) fn hide(&self, text: &str) -> String {
        secrecy::hide_known(text, &self.known)
    }

    /// The lists, the alerts and the progress of a release all quote the report that is stored.
    pub(crate) fn hide_in_report(&self, report: &mut Report) {
        let messages = [
            &mut report.problem,
            &mut report.deployment.message,
            &mut report.upgrade.message,
            &mut report.os.message,
        ];
        let summaries = report
            .conditions
            .iter_mut()
            .map(|condition| &mut condition.summary);
        for text in messages.into_iter().chain(summaries) {
            *text = self.hide(text);
        }
    }
}
