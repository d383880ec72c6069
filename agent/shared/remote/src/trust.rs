//! Decides whether a certificate is that of a manager of the client's swarm. Validity periods are
//! ignored, because the boards' clocks and the client's need not agree.

use crate::protocol::Greeting;
use rustls::pki_types::CertificateDer;
use skep_ca::certificate::{is_ca, parse_x509};
use skep_ca::{Certificate, parse_pem_certs};
use skep_model::NodeRole;

/// Cross-signed certificates that are examined. A swarm keeps half as many.
const CROSSES_MAX: usize = 32;

/// Returns the manager's certificate, and the CAs to trust from now on. Once a rotation has ended,
/// that is only the new one.
pub(crate) fn verify(
    trust_root: &str,
    leaf: &CertificateDer<'_>,
    greeting: &Greeting,
) -> Option<(Certificate, String)> {
    let certificate = Certificate::parse(leaf).ok();
    let certificate = certificate.filter(|it| it.role == NodeRole::Manager)?;
    let mut cas = parse_pem_certs(trust_root).ok()?;
    let mut next_root = trust_root;
    for pem in greeting.crosses.iter().take(CROSSES_MAX) {
        if let Ok([cross]) = parse_pem_certs(pem).as_deref()
            && is_ca(cross).unwrap_or(false)
            && cas.iter().any(|ca| has_signed(ca, cross))
        {
            cas.push(cross.clone());
            if !greeting.is_rotating && has_signed(cross, leaf) {
                next_root = pem;
            }
        }
    }
    let is_trusted = cas.iter().any(|ca| has_signed(ca, leaf));
    is_trusted.then(|| (certificate, next_root.to_owned()))
}

fn has_signed(ca: &CertificateDer<'_>, other: &CertificateDer<'_>) -> bool {
    let Ok(ca) = parse_x509(ca) else {
        return false;
    };
    let Ok(other) = parse_x509(other) else {
        return false;
    };
    other.verify_signature(Some(ca.public_key())).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_ca::RootCa;
    use std::time::Duration;

    /// Verifies a certificate that expired in 1970.
    fn check(root: &str, issuer: &RootCa, role: NodeRole, greeting: &Greeting) -> Option<String> {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let request = rcgen::CertificateParams::default().serialize_request(&key);
        let issued = issuer.issue(request.unwrap().der(), role, &"c".into(), 9, Duration::ZERO);
        let chain = parse_pem_certs(&issued.unwrap().chain_pem).unwrap();
        verify(root, &chain[0], greeting).map(|(_, root)| root)
    }

    #[test]
    fn only_managers_of_the_ca_or_its_successors_are_accepted() {
        let [first, second, third, other] = [0; 4].map(|now| RootCa::create(now).unwrap());
        let pairs = [(&first, &second), (&second, &third), (&other, &other)];
        let mut greeting = Greeting {
            crosses: pairs
                .map(|(old, new)| old.cross_sign(new, 0).unwrap())
                .into(),
            is_rotating: true,
            ..Greeting::default()
        };
        let root = first.certificate_pem();
        let manager = NodeRole::Manager;
        assert_eq!(check(root, &first, NodeRole::Worker, &greeting), None);
        assert_eq!(check(root, &other, manager, &greeting), None);
        for ca in [&first, &second, &third] {
            assert_eq!(check(root, ca, manager, &greeting).unwrap(), root);
        }
        greeting.is_rotating = false;
        let root = check(root, &third, manager, &greeting).unwrap();
        assert!(check(&root, &third, manager, &greeting).is_some());
        assert_eq!(check(&root, &first, manager, &greeting), None);
    }
}
