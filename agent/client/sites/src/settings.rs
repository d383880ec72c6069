//! Turns flags, and the cells of a spreadsheet, into a site's settings.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_console::files;
use skep_http::FileServer;
use skep_model::SECOND;
use skep_model::site::Window;
use skep_site_control::Settings;
use std::path::Path;

/// The settings that a flag and a column have the same name for.
pub const NAMES: [&str; 5] = ["poll", "proxy", "window", "window-length", "zone"];
/// The largest secret of one site, in bytes. Several fit into an order.
pub(crate) const SECRET_BYTES_MAX: u64 = 32 << 10;
/// The longest value, in bytes. Linux starts no program with a variable of 128 KiB.
const VALUE_BYTES_MAX: usize = 64 << 10;
const WINDOW_SECONDS_DEFAULT: u64 = 3600;
/// The longest poll interval and window: 30 days, in seconds.
const SECONDS_MAX: u64 = 30 * 86_400;

/// Reads the settings of [`NAMES`]. An error begins with the name.
pub fn named<'a>(get: &dyn Fn(&str) -> Option<&'a str>) -> Result<Settings, String> {
    let seconds = |name: &str| {
        let parsed = get(name).map(parse_seconds).transpose();
        parsed.map_err(|reason| format!("{name}: {reason}"))
    };
    let mut settings = Settings {
        poll_seconds: seconds("poll")?,
        proxy: get("proxy").map(str::to_owned),
        ..Settings::default()
    };
    if let Some(proxy) = get("proxy").filter(|proxy| !proxy.is_empty()) {
        FileServer::new(proxy, "").map_err(|error| format!("proxy: {error}"))?;
    }
    let Some(cron) = get("window") else {
        let lone = ["window-length", "zone"]
            .into_iter()
            .find(|name| get(name).is_some());
        return lone.map_or(Ok(settings), |name| {
            Err(format!("{name} has no effect without a window"))
        });
    };
    let window = Window {
        cron: cron.to_owned(),
        zone: get("zone").unwrap_or("UTC").to_owned(),
        seconds: seconds("window-length")?.unwrap_or(WINDOW_SECONDS_DEFAULT),
    };
    if !cron.is_empty() {
        window
            .check()
            .map_err(|reason| format!("window: {reason}"))?;
    }
    settings.window = Some(window);
    Ok(settings)
}

fn parse_seconds(text: &str) -> Result<u64, String> {
    let seconds = skep_units::parse_duration(text).ok();
    let seconds = seconds.and_then(|nanoseconds| u64::try_from(nanoseconds / SECOND).ok());
    let seconds = seconds.filter(|seconds| (1..=SECONDS_MAX).contains(seconds));
    seconds.ok_or_else(|| format!("{text:?} is not a duration from 1s to 720h, such as 15m or 24h"))
}

pub fn set_value(settings: &mut Settings, name: &str, value: &str) -> Result<(), String> {
    let is_plain = |letter: char| letter == '_' || letter.is_ascii_alphanumeric();
    if !name.chars().all(is_plain) || name.starts_with(|first: char| first.is_ascii_digit()) {
        return Err(format!(
            "{name:?} cannot name a variable: use letters, digits and _, with no digit first"
        ));
    }
    if value.contains('\0') {
        return Err(format!(
            "the value of {name} has a NUL, which no container can be given"
        ));
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!(
            "the value of {name} has more than {VALUE_BYTES_MAX} bytes: put such a text into the bundle"
        ));
    }
    settings.values.insert(name.to_owned(), value.to_owned());
    Ok(())
}

pub fn set_secret(settings: &mut Settings, key: &str, path: &Path) -> Result<(), String> {
    // What does not look like a path may be the secret itself.
    let is_word = path.extension().is_none() && path.components().count() == 1;
    if is_word && !skep_base::files::may_exist(path) && path != Path::new("-") {
        return Err(format!(
            "secret {key} is read from a file, and none has the name that was given"
        ));
    }
    let content = files::read(&path.to_string_lossy(), SECRET_BYTES_MAX + 1);
    let content =
        content.map_err(|exit| format!("secret {key} is read from a file: {}", exit.message))?;
    if content.is_empty() || content.len() as u64 > SECRET_BYTES_MAX {
        return Err(format!(
            "secret {key}: {} must have from 1 to {SECRET_BYTES_MAX} bytes",
            path.display()
        ));
    }
    set_secret_bytes(settings, key, &content);
    Ok(())
}

pub(crate) fn set_secret_bytes(settings: &mut Settings, key: &str, content: &[u8]) {
    settings
        .secrets
        .insert(key.to_owned(), STANDARD.encode(content));
}

pub fn set_label(settings: &mut Settings, key: &str, value: &str) -> Result<(), String> {
    let is_odd = |letter: char| letter == ',' || letter.is_control();
    if key.contains(is_odd) || value.contains(is_odd) {
        return Err(format!(
            "label {key:?}: --waves could not name it: leave out commas and control characters"
        ));
    }
    settings.labels.insert(key.to_owned(), value.to_owned());
    Ok(())
}
