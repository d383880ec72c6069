//! Converts the PEM forms of a private key that dockerd reads to PKCS #8.

use rcgen::KeyPair;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};
use skep_base::error::{Error, Result};
use yasna::models::ObjectIdentifier;

const RSA_OID: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const EC_OID: &[u64] = &[1, 2, 840, 10_045, 2, 1];
/// P-256 and P-384.
const CURVE_OIDS: [&[u64]; 2] = [&[1, 2, 840, 10_045, 3, 1, 7], &[1, 3, 132, 0, 34]];

/// Parses a `PRIVATE KEY`, `EC PRIVATE KEY` or `RSA PRIVATE KEY` block. Other PEM blocks are
/// ignored.
pub(super) fn parse_key(pem: &str) -> Result<KeyPair> {
    let invalid = |reason: &str| Error::invalid(format!("the key of the cluster's CA: {reason}"));
    if pem.contains("ENCRYPTED") {
        return Err(invalid("it is encrypted: decrypt it with `openssl pkey`"));
    }
    let candidates = match PrivateKeyDer::from_pem_slice(pem.as_bytes()) {
        Ok(PrivateKeyDer::Pkcs1(key)) => vec![wrap(RSA_OID, None, key.secret_pkcs1_der())],
        Ok(PrivateKeyDer::Sec1(key)) => CURVE_OIDS
            .map(|curve| wrap(EC_OID, Some(curve), key.secret_sec1_der()))
            .into(),
        Ok(key) => vec![key.secret_der().to_vec()],
        Err(_) => return Err(invalid("it has no PEM block with a private key")),
    };
    let mut keys = candidates
        .into_iter()
        .filter_map(|der| KeyPair::try_from(der).ok());
    keys.next()
        .ok_or_else(|| invalid("use ECDSA P-256 or P-384, Ed25519, or RSA of 2048 to 4096 bits"))
}

/// Builds a `PrivateKeyInfo` (RFC 5208).
fn wrap(algorithm: &[u64], curve: Option<&[u64]>, key: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|info| {
            info.next().write_u8(0);
            info.next().write_sequence(|identifier| {
                identifier
                    .next()
                    .write_oid(&ObjectIdentifier::from_slice(algorithm));
                match curve {
                    Some(curve) => identifier
                        .next()
                        .write_oid(&ObjectIdentifier::from_slice(curve)),
                    None => identifier.next().write_null(),
                }
            });
            info.next().write_bytes(key);
        });
    })
}
