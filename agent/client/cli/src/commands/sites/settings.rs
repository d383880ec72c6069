//! Turns the flags that several `sites` commands have into settings and options.

use crate::args::flags::Flags;
use skep_site_control::Settings;
use skep_sites::channel::ChannelOptions;
use skep_sites::release::Secrecy;
use skep_sites::settings;
use skep_sites::waves::RolloutOptions;
use std::path::Path;

pub(super) const SITE_FLAGS: &str = "\
. from string Take the sites and their settings from this CSV file
. set list Give a variable of x-skep-site its value (NAME=VALUE)
. secret list Give a secret of the stack the content of a file (NAME=FILE)
. label list Set a label, by which a wave can choose sites (KEY=VALUE)";

pub(super) const POLL_FLAGS: &str = "\
. backup string Back each site up every night, into a directory of its name below this URL or path of a disk (\"\" for none)
. poll string Time between two polls of a site (default 15m)
. proxy string URL of the HTTP proxy through which a site polls (\"\" for none)
. window string Begin releases and upgrades only at these times, as five cron fields (\"\" for any time)
. window-length string Time for which the window stays open (default 1h)
. zone string Time zone of the window (default UTC)";

/// Reads [`POLL_FLAGS`].
pub(super) fn of_polls(flags: &Flags) -> Result<Settings, String> {
    let named = settings::named(&|name| flags.get(name));
    let mut given = named.map_err(|reason| format!("--{reason}"))?;
    if let Some(destination) = flags.get("backup").filter(|text| !text.is_empty()) {
        let checked = skep_data::nightly::schedule::check(destination);
        checked.map_err(|reason| format!("--backup: {reason}"))?;
    }
    given.backup = flags.get("backup").map(str::to_owned);
    Ok(given)
}

/// Reads `--set` and `--secret`.
pub(super) fn add_values_and_secrets(given: &mut Settings, flags: &Flags) -> Result<(), String> {
    add_values(given, flags.list("set"))?;
    for text in flags.list("secret") {
        // The text may be the secret itself.
        let (key, path) = split(text).map_err(|_| "--secret takes NAME=FILE")?;
        settings::set_secret(given, key, Path::new(path))?;
    }
    Ok(())
}

/// Reads [`POLL_FLAGS`], and [`SITE_FLAGS`] without `--from`.
pub(super) fn of_site(flags: &Flags) -> Result<Settings, String> {
    let mut given = of_polls(flags)?;
    add_values_and_secrets(&mut given, flags)?;
    for text in flags.list("label") {
        let (key, value) = split(text)?;
        settings::set_label(&mut given, key, value)?;
    }
    Ok(given)
}

pub(super) fn add_values(given: &mut Settings, pairs: &[String]) -> Result<(), String> {
    for pair in pairs {
        let (name, value) = split(pair)?;
        settings::set_value(given, name, value)?;
    }
    Ok(())
}

fn split(text: &str) -> Result<(&str, &str), String> {
    let pair = text.split_once('=').filter(|(name, _)| !name.is_empty());
    pair.ok_or_else(|| format!("{text:?} is not NAME=VALUE"))
}

/// Reads [`super::CHANNEL_FLAGS`] and `--url`.
pub(super) fn channel_options(flags: &Flags) -> ChannelOptions<'_> {
    ChannelOptions {
        url: flags.get("url"),
        upload: flags.get("upload"),
        webhook: flags.get("webhook"),
    }
}

/// Reads [`super::WAVE_FLAGS`] and `--now`.
pub(super) fn rollout_options(flags: &Flags) -> RolloutOptions<'_> {
    RolloutOptions {
        waves: flags.get("waves"),
        soak_nanoseconds: flags.duration("soak"),
        max_failures: flags.get("max-failures"),
        ignores_windows: flags.bool("now"),
        is_forced: false,
    }
}

/// Reads `--public`, `--passphrase-file` and `--old-secrets`.
pub(super) fn secrecy(flags: &Flags) -> Secrecy<'_> {
    Secrecy {
        public: flags.list("public"),
        passphrase: crate::opts::passphrase::source(flags),
        gives_old_secrets: flags.bool("old-secrets"),
    }
}
