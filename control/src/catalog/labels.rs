//! The labels that describe a service to the catalogue.
//!
//! Invariant: every reader here skips a value that [`check_labels`] refuses. Such a value can still
//! arrive, from a manager of an earlier version or from a hostile node.

use super::route::Route;
use skep_model::Labels;
use skep_model::labels::{META_PREFIX, PORT_LABEL, ROUTE_LABEL, TAGS_LABEL};

/// Maximum size of a service's catalogue labels together, in bytes. Nodes pass them to each other.
const BYTES_MAX: usize = 4096;
/// Maximum number of routes of a service. Each route lists all its tasks, and one service must not
/// use up the work of a rendering.
const ROUTES_MAX: usize = 16;

fn is_used(name: &str) -> bool {
    [PORT_LABEL, TAGS_LABEL, ROUTE_LABEL].contains(&name) || name.starts_with(META_PREFIX)
}

/// Returns those of a service's labels that the catalogue reads.
pub fn used_labels(labels: &Labels) -> Labels {
    let mut left = BYTES_MAX;
    let used = labels.iter().filter(|(name, value)| {
        let rest = left.checked_sub(name.len() + value.len());
        let rest = rest.filter(|_| is_used(name));
        left = rest.unwrap_or(left);
        rest.is_some()
    });
    used.map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Checks the catalogue's labels of a service. It does not check `skep.reload`.
///
/// # Errors
/// Names the label, and says what is wrong with it.
pub fn check_labels(labels: &Labels) -> Result<(), String> {
    let mut bytes = 0;
    for (name, value) in labels.iter().filter(|(name, _)| is_used(name)) {
        bytes += name.len() + value.len();
        if bytes > BYTES_MAX {
            return Err(format!(
                "the labels {PORT_LABEL}, {TAGS_LABEL}, {ROUTE_LABEL} and {META_PREFIX}* have more \
                 than {BYTES_MAX} bytes together: shorten them"
            ));
        }
        let checked = match name.as_str() {
            PORT_LABEL => parse_port(value).map(drop),
            ROUTE_LABEL if items(value).count() > ROUTES_MAX => Err(format!(
                "a service has at most {ROUTES_MAX} routes: use a wildcard host or a shorter path"
            )),
            ROUTE_LABEL => items(value).try_for_each(|route| Route::parse(route).map(drop)),
            META_PREFIX => Err(format!("write {META_PREFIX}KEY")),
            _ if is_one_line(name) && is_one_line(value) => Ok(()),
            _ => Err("remove the line break or other control character".to_owned()),
        };
        checked.map_err(|cause| format!("invalid label {name:?}: {cause}"))?;
    }
    Ok(())
}

pub(super) fn parse_port(text: &str) -> Result<u16, String> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    let port = text.parse().ok().filter(|port| is_digits && *port != 0);
    port.ok_or_else(|| format!("{text:?} is not a port: use a number from 1 to 65535"))
}

fn is_one_line(text: &str) -> bool {
    !text.contains(|c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}'))
}

/// Splits a list at its commas.
fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|it| !it.is_empty())
}

fn items_of<'a>(labels: &'a Labels, name: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    items(labels.get(name).map_or("", String::as_str))
}

pub(super) fn port(labels: &Labels) -> Option<u16> {
    parse_port(labels.get(PORT_LABEL)?).ok()
}

/// Returns the tags of a service or a node.
pub(super) fn tags(labels: &Labels) -> impl Iterator<Item = &str> {
    items_of(labels, TAGS_LABEL).filter(|tag| is_one_line(tag))
}

pub(super) fn routes(labels: &Labels) -> impl Iterator<Item = Route> {
    items_of(labels, ROUTE_LABEL)
        .take(ROUTES_MAX)
        .filter_map(|route| Route::parse(route).ok())
}

/// Returns a node's metadata: all its labels.
pub(super) fn node_meta(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    let all = labels.iter().map(|(k, v)| (k.as_str(), v.as_str()));
    all.filter(|(name, value)| is_one_line(name) && is_one_line(value))
}

pub(super) fn service_meta(labels: &Labels) -> impl Iterator<Item = (&str, &str)> {
    node_meta(labels).filter_map(|(name, value)| Some((name.strip_prefix(META_PREFIX)?, value)))
}
