//! Shows who holds each floating address and mDNS name, or why nobody does.

use super::findings::{Findings, Severity};
use skep_client::Client;
use skep_types::condition::Kind;

/// `unheld` is the severity of an address that nobody holds, and that has no condition. Its service may
/// have been stopped on purpose.
pub(super) fn check(findings: &mut Findings, client: &Client, unheld: Severity) {
    let all = match client.floating_addresses() {
        Ok(all) => all,
        // Docker lacks the route (404), and a restricted caller is denied it (403).
        Err(error) if error.is_unsupported() => return,
        Err(error) => {
            return findings.add(
                Severity::Warning,
                "address",
                &format!("not checked: {error}"),
            );
        }
    };
    for floating in all {
        let severity = match floating.state.as_str() {
            _ if findings.has(Kind::AddressConflict, &floating.address) => continue,
            _ if findings.has(Kind::AddressUnusable, &floating.address) => continue,
            "held" => Severity::Pass,
            "pending" => Severity::Warning,
            _ => unheld,
        };
        let text = format!(
            "{} of {}: {}",
            floating.address,
            floating.services.join(", "),
            floating.message
        );
        findings.add(severity, "address", &text);
    }
}
