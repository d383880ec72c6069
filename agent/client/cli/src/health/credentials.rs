//! Names the services whose packed files hold a credential, which older clients did not leave out.

use super::findings::{Findings, Severity};
use skep_client::Client;
use skep_console::text::printable;
use skep_types::bundle::PackedCredential;
use skep_types::condition::Kind;

pub(super) fn check(findings: &mut Findings, client: &Client) {
    match client.packed_credentials() {
        Ok(found) => {
            for PackedCredential {
                service,
                path,
                kind,
                remedy,
            } in found
            {
                if findings.has_named(Kind::CredentialPacked, &service) {
                    continue;
                }
                let text = format!(
                    "service {service} has {kind} among its packed files, at ./{path}: deploy the \
                     project again, which leaves it out, and {remedy}"
                );
                findings.add(Severity::Problem, "credential", &printable(&text));
            }
        }
        // Docker lacks the route (404), and a restricted worker is denied it (403).
        Err(error) if error.is_unsupported() => {}
        Err(error) => findings.add(
            Severity::Warning,
            "credential",
            &format!("not checked: {error}"),
        ),
    }
}
