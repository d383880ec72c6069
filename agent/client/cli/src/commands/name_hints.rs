//! Suggests the names that the swarm has, after a container or a service was not found.

use skep_client::Answer as _;
use skep_client::Client;
use skep_client::filters::Filters;

/// What precedes the name in those errors.
const MISSES: [&str; 3] = [
    "No such container: ",
    "no such task or service: ",
    "no such service: ",
];
const SUGGESTIONS_MAX: usize = 5;

/// Returns a line to append to `error`, or an empty string. A stack puts its own name before those of
/// its services, which their owner knows from the Compose file.
pub(crate) fn for_error(client: &Client, error: &str) -> String {
    let missed = MISSES.iter().find_map(|start| error.rsplit_once(start));
    let Some((_, name)) = missed else {
        return String::new();
    };
    let ending = format!("_{name}");
    let services = client
        .services(&Filters::none())
        .if_answered()
        .unwrap_or_default();
    let names = services.into_iter().map(|service| service.spec.name);
    let mut names: Vec<_> = names.filter(|service| service.ends_with(&ending)).collect();
    names.sort();
    names.truncate(SUGGESTIONS_MAX);
    if names.is_empty() {
        String::new()
    } else {
        format!("\nDid you mean {}?", names.join(" or "))
    }
}
