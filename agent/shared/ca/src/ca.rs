//! The cluster's CA: the certificate that signs node certificates, and its key, unless only
//! external servers have that.
//!
//! A rotation has three steps: trust both the old and the new CA, reissue all certificates from the
//! new one, then trust only the new one. A node that was off when the rotation began trusts only
//! the old CA. It accepts the new one through a certificate that the old CA cross-signed
//! ([`RootCa::cross_sign`]).
//!
//! A join token pins one CA. Hand out the new CA's token only once the managers have certificates
//! from it, because a manager presents the CA that issued its own certificate.
//!
//! If a manager's certificate expired while the whole cluster was off, it issues itself a new one
//! with the key in its cluster state. The other managers would reject it, and their own
//! certificates have expired too.

use super::certificate::{self, BACKDATE, MANAGER_OU, WORKER_OU, parse_pem_certs};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, DnValue, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PublicKeyData, SerialNumber, SubjectPublicKeyInfo,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use skep_base::error::{Error, Result};
use skep_model::{ClusterId, NodeId, NodeRole};
use std::time::Duration;
use x509_parser::asn1_rs::Tag;

/// Validity of a CA certificate, in seconds: 20 years, as in Swarm.
const CA_VALIDITY: u64 = 20 * 365 * 24 * 3600;
/// Maximum validity of a node certificate, in seconds. It equals that of a CA.
const NODE_VALIDITY_MAX: u64 = CA_VALIDITY;
/// Latest start of validity, in seconds since 1970. It keeps the expiry before the year 9999.
const NOT_BEFORE_MAX: u64 = 250_000_000_000;
/// Maximum size of a CSR, in bytes. skep's own are about 200 bytes.
const CSR_BYTES_MAX: usize = 4096;
/// Length of a serial number, in bytes. Serials are random, so that two managers never issue the
/// same one.
const SERIAL_BYTES: usize = 16;

/// A CA certificate and, if available, its key.
pub struct RootCa {
    certificate_pem: String,
    key_pem: String,
    der: CertificateDer<'static>,
    /// `None` if the CA key is not available on this node.
    issuer: Option<Issuer<'static, KeyPair>>,
}

/// A newly issued node certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedCert {
    /// The node whose key was certified.
    pub node: NodeId,
    /// The node's certificate followed by the CA's, as PEM.
    pub chain_pem: String,
}

impl RootCa {
    /// Creates a CA that is valid from `now`, in seconds since 1970.
    pub fn create(now: u64) -> Result<Self> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).map_err(ca_error)?;
        let mut params = CertificateParams::default();
        // Use the string type that CFSSL uses when it cross-signs this CA: names must match byte
        // for byte.
        let name = DnValue::PrintableString("swarm-ca".try_into().map_err(ca_error)?);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, now, CA_VALIDITY);
        let certificate = params.self_signed(&key).map_err(ca_error)?;
        Self::load(&certificate.pem(), &key.serialize_pem())
    }

    /// Loads a CA from PEM. `key_pem` is empty if the key is not available.
    ///
    /// # Errors
    /// Fails if the certificate is not a CA certificate, or if the key does not match it.
    pub fn load(certificate_pem: &str, key_pem: &str) -> Result<Self> {
        let der = match &parse_pem_certs(certificate_pem)?[..] {
            [one] => one.clone(),
            _ => {
                return Err(Error::invalid(
                    "expected exactly one certificate for the cluster's CA",
                ));
            }
        };
        if !certificate::is_ca(&der)? {
            return Err(Error::invalid("the certificate is not a CA's"));
        }
        let key = (!key_pem.is_empty())
            .then(|| super::pkcs8::parse_key(key_pem))
            .transpose()?;
        // Stored as PKCS #8, the only form that released managers read.
        let key_pem = match &key {
            Some(key) if KeyPair::from_pem(key_pem).is_err() => key.serialize_pem(),
            _ => key_pem.to_owned(),
        };
        let issuer = key.map(|key| new_issuer(&der, key)).transpose()?;
        Ok(Self {
            certificate_pem: certificate_pem.to_owned(),
            key_pem,
            der,
            issuer,
        })
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// Returns whether the first certificate in `pem` is this CA's.
    pub fn matches_pem(&self, pem: &str) -> bool {
        parse_pem_certs(pem).is_ok_and(|all| all.first() == Some(&self.der))
    }

    fn issuer(&self) -> Result<&Issuer<'static, KeyPair>> {
        let no_key = || Error::unavailable("the swarm does not have the key of its CA");
        self.issuer.as_ref().ok_or_else(no_key)
    }

    /// Returns the certificate digest that join tokens pin.
    pub fn digest(&self) -> String {
        certificate::digest(&self.der)
    }

    /// Cross-signs the subject and key of the `next` CA, and returns the certificate as PEM. With
    /// it, a node that trusts this CA can verify certificates from the next one. `now` is
    /// certificate time, in seconds since 1970.
    ///
    /// # Errors
    /// Fails if the subject of `next` uses an obsolete ASN.1 string type.
    pub fn cross_sign(&self, next: &Self, now: u64) -> Result<String> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&next.der)?;
        // No path length limit: an overlapping rotation chains its cross-certificate below this
        // one.
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, now, CA_VALIDITY);
        // The nodes that need this certificate were off, so their clocks may be far behind.
        params.not_before = rcgen::date_time_ymd(1970, 1, 1);
        let key = certificate::public_key(&next.der)?;
        let key = SubjectPublicKeyInfo::from_der(&key).map_err(ca_error)?;
        let cross = params.signed_by(&key, self.issuer()?);
        Ok(cross.map_err(ca_error)?.pem())
    }

    /// Returns a DER CSR for this CA's subject and key, so that an external CA can cross-sign it.
    pub fn csr(&self) -> Result<Vec<u8>> {
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&self.der)?;
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let request = params.serialize_request(self.issuer()?.key());
        Ok(request.map_err(ca_error)?.der().to_vec())
    }

    /// Returns whether `other` is a CA certificate with this CA's subject and key.
    pub fn is_cross_cert(&self, other: &CertificateDer<'_>) -> Result<bool> {
        let own = certificate::parse_x509(&self.der)?;
        let other = certificate::parse_x509(other)?;
        Ok(other.is_ca()
            && other.subject().as_raw() == own.subject().as_raw()
            && other.public_key().raw == own.public_key().raw)
    }

    /// Verifies a CSR's signature, and returns the ID of the node whose key it contains.
    pub fn csr_node_id(request: &[u8]) -> Result<NodeId> {
        Ok(super::node_id(parse_csr(request)?.public_key.der_bytes()))
    }

    /// Issues a node certificate for a CSR. Only the public key is taken from the CSR. The name is
    /// derived from that key, and the role, cluster and validity come from the arguments. `now` is
    /// certificate time, in seconds since 1970.
    pub fn issue(
        &self,
        request: &[u8],
        role: NodeRole,
        cluster: &ClusterId,
        now: u64,
        lifetime: Duration,
    ) -> Result<IssuedCert> {
        let mut request = parse_csr(request)?;
        let node = super::node_id(request.public_key.der_bytes());
        let mut params = CertificateParams::new([node.0.clone()]).map_err(ca_error)?;
        params.distinguished_name = distinguished_name(&[
            (DnType::OrganizationName, cluster.as_str()),
            (DnType::OrganizationalUnitName, role_ou(role)),
            (DnType::CommonName, node.as_str()),
        ]);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ClientAuth,
            ExtendedKeyUsagePurpose::ServerAuth,
        ];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, now, lifetime.as_secs().min(NODE_VALIDITY_MAX));
        request.params = params;
        let certificate = request.signed_by(self.issuer()?).map_err(ca_error)?;
        let separator = if self.certificate_pem.ends_with('\n') {
            ""
        } else {
            "\n"
        };
        Ok(IssuedCert {
            node,
            chain_pem: format!("{}{}{separator}", certificate.pem(), self.certificate_pem),
        })
    }
}

fn new_issuer(der: &CertificateDer<'_>, key: KeyPair) -> Result<Issuer<'static, KeyPair>> {
    if certificate::public_key(der)? != key.subject_public_key_info() {
        return Err(Error::invalid(
            "certificate key mismatch: the key is not that of the CA's certificate",
        ));
    }
    Issuer::from_ca_cert_der(der, key).map_err(ca_error)
}

/// Returns the organizational unit (OU) that encodes a role.
pub fn role_ou(role: NodeRole) -> &'static str {
    match role {
        NodeRole::Worker => WORKER_OU,
        NodeRole::Manager => MANAGER_OU,
    }
}

/// Returns a CA's subject with the same string types that [`Issuer`] writes into the certificates
/// that the CA issues.
fn subject(der: &CertificateDer<'_>) -> Result<DistinguishedName> {
    let certificate = certificate::parse_x509(der)?;
    let mut name = DistinguishedName::new();
    for attribute in certificate.subject().iter_attributes() {
        let not_text = || Error::invalid("the subject of the cluster's CA is not plain text");
        let kind = attribute.attr_type().iter().ok_or_else(not_text)?;
        let text = attribute.as_str().map_err(|_| not_text())?;
        let value = match attribute.attr_value().tag() {
            Tag::Utf8String => DnValue::Utf8String(text.to_owned()),
            Tag::PrintableString => DnValue::PrintableString(text.try_into().map_err(ca_error)?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().map_err(ca_error)?),
            _ => return Err(not_text()),
        };
        name.push(DnType::from_oid(&kind.collect::<Vec<_>>()), value);
    }
    Ok(name)
}

pub fn parse_csr(request: &[u8]) -> Result<CertificateSigningRequestParams> {
    if request.len() > CSR_BYTES_MAX {
        return Err(Error::invalid(format!(
            "a signing request of {} bytes is larger than {CSR_BYTES_MAX}",
            request.len()
        )));
    }
    let der = CertificateSigningRequestDer::from(request);
    let csr = CertificateSigningRequestParams::from_der(&der)
        .map_err(|e| Error::invalid(format!("bad signing request: {e}")))?;
    if *csr.public_key.algorithm() != rcgen::PKCS_ED25519 {
        return Err(Error::invalid("bad signing request: not an Ed25519 key"));
    }
    Ok(csr)
}

fn distinguished_name(attributes: &[(DnType, &str)]) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    for (kind, value) in attributes {
        name.push(kind.clone(), *value);
    }
    name
}

fn set_validity(params: &mut CertificateParams, now: u64, lifetime: u64) {
    let now = now.min(NOT_BEFORE_MAX);
    let epoch = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = epoch + Duration::from_secs(now.saturating_sub(BACKDATE));
    params.not_after = epoch + Duration::from_secs(now + lifetime);
}

fn random_serial() -> Result<SerialNumber> {
    let mut bytes = [0_u8; SERIAL_BYTES];
    crate::fill_random(&mut bytes)?;
    // Make the number positive and of fixed length.
    bytes[0] = (bytes[0] & 0x7f) | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

fn ca_error(error: rcgen::Error) -> Error {
    Error::internal(format!("certificate authority: {error}"))
}
