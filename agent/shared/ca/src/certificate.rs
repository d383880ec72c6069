//! Parses X.509 certificates.
//!
//! **Invariant:** [`Certificate::parse`] accepts only node certificates: the key is Ed25519, and
//! the common name is the ID derived from that key. Verifying the signature chain is left to TLS.

use super::{base36, node_id};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use skep_base::error::{Error, Result};
use skep_model::{ClusterId, NodeId, NodeRole};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Certificates are backdated by this many seconds to allow for clock skew, as in Swarm.
pub const BACKDATE: u64 = 3600;

/// The organizational units (OU) of the two roles, the same as in Swarm.
pub const WORKER_OU: &str = "swarm-worker";
pub const MANAGER_OU: &str = "swarm-manager";
/// The OID of Ed25519 (RFC 8410).
const ED25519_OID: &str = "1.3.101.112";
/// Maximum number of certificates in one PEM text. Valid input has only a leaf and its issuer, or
/// the CAs of a rotation.
const CERTIFICATES_MAX: usize = 8;

/// The fields of a node certificate. Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    pub node: NodeId,
    pub role: NodeRole,
    pub cluster: ClusterId,
    pub not_before: u64,
    pub not_after: u64,
    /// Jitter for the renewal time. It is derived from the certificate, so it is stable across
    /// reads.
    jitter: u8,
}

/// What `docker node inspect` and `docker swarm inspect` show as `TLSInfo`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsInfo {
    /// The trusted CA certificates, as concatenated PEM.
    pub trust_root: String,
    /// DER.
    pub issuer_subject: Vec<u8>,
    /// DER `SubjectPublicKeyInfo`, which includes the algorithm.
    pub issuer_public_key: Vec<u8>,
}

impl Certificate {
    pub fn parse(der: &CertificateDer<'_>) -> Result<Self> {
        let certificate = parse_x509(der)?;
        let key = certificate.public_key();
        if key.algorithm.algorithm.to_id_string() != ED25519_OID {
            return Err(bad_certificate("its key is not Ed25519"));
        }
        let name = certificate.subject();
        let node = single_attribute(name.iter_common_name(), "CN")?;
        let public = key.subject_public_key.data.as_ref();
        if node_id(public).as_str() != node {
            return Err(bad_certificate(&format!(
                "it names node {node}, but its key belongs to node {}",
                node_id(public)
            )));
        }
        let role = match single_attribute(name.iter_organizational_unit(), "OU")?.as_str() {
            WORKER_OU => NodeRole::Worker,
            MANAGER_OU => NodeRole::Manager,
            other => {
                return Err(bad_certificate(&format!(
                    "OU {other:?} is not a valid role"
                )));
            }
        };
        let validity = certificate.validity();
        let seconds = |time: i64| u64::try_from(time).unwrap_or(0);
        Ok(Self {
            node: node.into(),
            role,
            cluster: single_attribute(name.iter_organization(), "O")?.into(),
            not_before: seconds(validity.not_before.timestamp()),
            not_after: seconds(validity.not_after.timestamp()),
            jitter: sha256(der)[0],
        })
    }

    /// Returns the time at which the CA signed the certificate.
    pub fn signed_at(&self) -> u64 {
        self.not_before.saturating_add(BACKDATE)
    }

    /// Returns the time at which the certificate is due for renewal.
    pub fn renew_at(&self) -> u64 {
        renew_at(self.signed_at(), self.not_after, self.jitter)
    }
}

impl TlsInfo {
    /// Builds the `TLSInfo` of a node that trusts `ca_certs_pem` and has a certificate from
    /// `issuer`. Both are PEM.
    pub fn new(ca_certs_pem: &[String], issuer: &str) -> Result<Self> {
        let issuers = parse_pem_certs(issuer)?;
        // The last certificate of a chain is the issuer.
        let issuer = issuers
            .last()
            .ok_or_else(|| bad_certificate("no CA certificate in the chain"))?;
        let issuer = parse_x509(issuer)?;
        Ok(Self {
            trust_root: ca_certs_pem.concat(),
            issuer_subject: issuer.subject().as_raw().to_vec(),
            issuer_public_key: issuer.public_key().raw.to_vec(),
        })
    }
}

/// Parses the certificates in a PEM text.
pub fn parse_pem_certs(pem: &str) -> Result<Vec<CertificateDer<'static>>> {
    let mut certs = Vec::new();
    for der in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        certs.push(der.map_err(|e| bad_certificate(&format!("not PEM: {e}")))?);
        if certs.len() > CERTIFICATES_MAX {
            return Err(bad_certificate("too many certificates in the PEM data"));
        }
    }
    if certs.is_empty() {
        Err(bad_certificate("no certificate in the PEM data"))
    } else {
        Ok(certs)
    }
}

/// Returns the CA digest that a join token pins: the SHA-256 of the DER certificate, as 50 base-36
/// digits.
pub fn digest(certificate: &CertificateDer<'_>) -> String {
    base36::encode(sha256(certificate))
}

/// Returns whether the certificate is a CA certificate.
pub fn is_ca(der: &CertificateDer<'_>) -> Result<bool> {
    Ok(parse_x509(der)?.is_ca())
}

/// Returns the certificate's DER `SubjectPublicKeyInfo`.
pub fn public_key(der: &CertificateDer<'_>) -> Result<Vec<u8>> {
    Ok(parse_x509(der)?.public_key().raw.to_vec())
}

pub fn parse_x509<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>> {
    match X509Certificate::from_der(der) {
        Ok((&[], certificate)) => Ok(certificate),
        Ok(_) => Err(bad_certificate("trailing data after the certificate")),
        Err(e) => Err(bad_certificate(&e.to_string())),
    }
}

/// Returns the single value of a subject attribute. Fails if it has none or several.
fn single_attribute<'a, 'b: 'a>(
    mut values: impl Iterator<Item = &'a x509_parser::x509::AttributeTypeAndValue<'b>>,
    name: &str,
) -> Result<String> {
    let Some(value) = values.next().filter(|_| values.next().is_none()) else {
        return Err(bad_certificate(&format!(
            "expected exactly one {name} in its subject"
        )));
    };
    let text = value.as_str();
    let text = text.map_err(|_| bad_certificate(&format!("its {name} is not a valid string")))?;
    Ok(text.to_owned())
}

fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut digest = [0; 32];
    digest.copy_from_slice(ring::digest::digest(&ring::digest::SHA256, bytes).as_ref());
    digest
}

fn bad_certificate(reason: &str) -> Error {
    Error::invalid(format!("bad certificate: {reason}"))
}

/// Returns a certificate's renewal time, between one half and two thirds of its validity period.
/// `jitter` is random, and keeps nodes from renewing together. Times are in seconds since 1970.
pub fn renew_at(signed_at: u64, not_after: u64, jitter: u8) -> u64 {
    let lifetime = not_after.saturating_sub(signed_at);
    let jitter = (lifetime / 6).saturating_mul(u64::from(jitter)) / 256;
    signed_at + lifetime / 2 + jitter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_renewal_time_is_between_one_half_and_two_thirds_of_the_lifetime() {
        assert_eq!(renew_at(100, 700, 0), 400);
        assert_eq!(renew_at(100, 700, u8::MAX), 499);
        assert_eq!(renew_at(100, 50, u8::MAX), 100);
    }
}
