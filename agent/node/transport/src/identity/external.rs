//! A client for external CA servers (Swarm's `--external-ca`). It uses CFSSL's protocol, described
//! in CFSSL's `doc/api/endpoint_sign.txt`.
//!
//! As in Swarm, a server authenticates with a certificate from the CA that it signs for, and a
//! manager with its own node certificate. Calls block.
//!
//! **Invariant:** a certificate is accepted only if it has the requested key, role and cluster, and
//! peers would accept it for both client and server authentication. A wrong signing profile
//! therefore cannot lock a node out.

use super::{Clock, Membership, NodeKey, RootCa};
use pem::{EncodeConfig, LineEnding, Pem};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore};
use serde_json::{Value, json};
use skep_base::error::{Error, Result};
use skep_base::tls::provider;
use skep_ca::ca::{IssuedCert, parse_csr, role_ou};
use skep_ca::certificate::{self, Certificate, parse_pem_certs};
use skep_model::{ClusterId, ExternalCa, NodeRole};
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for one server. Several unresponsive servers still fit within the join timeout.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The CFSSL profile for cross-signing another CA. The name is the same as in Swarm.
const CROSS_PROFILE: &str = "CA";
/// Minimum validity period, in seconds: one hour of backdating plus Swarm's minimum of one hour.
const VALIDITY_MIN: u64 = certificate::BACKDATE + 3600;

/// The external servers that sign for one CA.
pub struct ExternalCaClient {
    /// Tried in this order.
    urls: Vec<String>,
    root_pem: String,
    roots: Arc<RootCertStore>,
    tls: Arc<ClientConfig>,
    clock: Arc<Clock>,
}

impl ExternalCaClient {
    /// Creates a client for the servers in `servers` that sign for `ca`, or returns `None` if
    /// there are none. A server that specifies no CA matches any. `member` and `key` are this
    /// node's TLS client identity. `member` is `None` if its certificate was lost from disk.
    pub fn new(
        ca: &RootCa,
        servers: &[ExternalCa],
        member: Option<&Membership>,
        key: &NodeKey,
        clock: Arc<Clock>,
    ) -> Result<Option<Self>> {
        let signs_for_ca =
            |server: &&ExternalCa| server.ca_cert.is_empty() || ca.matches_pem(&server.ca_cert);
        let urls: Vec<String> = servers
            .iter()
            .filter(signs_for_ca)
            .map(|entry| entry.url.clone())
            .collect();
        if urls.is_empty() {
            return Ok(None);
        }
        let root_pem = ca.certificate_pem().to_owned();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(parse_pem_certs(&root_pem)?);
        let roots = Arc::new(roots);
        let tls = ClientConfig::builder_with_details(provider(), clock.clone())
            .with_safe_default_protocol_versions()
            .map_err(unavailable)?
            .with_root_certificates(roots.clone());
        let tls = match member {
            Some(member) => tls
                .with_client_auth_cert(parse_pem_certs(&member.chain_pem)?, key.private())
                .map_err(unavailable)?,
            None => tls.with_no_client_auth(),
        };
        Ok(Some(Self {
            urls,
            root_pem,
            roots,
            tls: Arc::new(tls),
            clock,
        }))
    }

    /// Like [`RootCa::issue`], but the server's profile determines the validity period.
    ///
    /// # Errors
    /// Returns `Unavailable`, with each server's error, if none issues a valid certificate.
    pub fn issue(&self, request: &[u8], role: NodeRole, cluster: &ClusterId) -> Result<IssuedCert> {
        // A server may copy these from the CSR, which would give the node extra names or CA rights.
        let params = parse_csr(request)?.params;
        if !params.subject_alt_names.is_empty() || matches!(params.is_ca, rcgen::IsCa::Ca(_)) {
            return Err(Error::invalid(
                "bad signing request: it asks for names or powers",
            ));
        }
        let node = RootCa::csr_node_id(request)?;
        let payload = json!({
            "certificate_request": encode_pem("CERTIFICATE REQUEST", request),
            "subject": {"CN": node, "names": [{"O": cluster, "OU": role_ou(role)}]},
            "hosts": [node],
        });
        let leaf = self.sign(&payload, &|der| {
            let cert = Certificate::parse(der)?;
            if (&cert.node, cert.role, &cert.cluster) != (&node, role, cluster) {
                return Err(unavailable(
                    "it signed a different subject than the one requested",
                ));
            }
            self.verify(der, &cert)
        })?;
        let chain_pem = format!("{leaf}{}\n", self.root_pem.trim_end());
        Ok(IssuedCert { node, chain_pem })
    }

    /// Like [`RootCa::cross_sign`]. This node must have the key of `next`.
    pub fn cross_sign(&self, next: &RootCa) -> Result<String> {
        let payload = json!({
            "certificate_request": encode_pem("CERTIFICATE REQUEST", &next.csr()?),
            "profile": CROSS_PROFILE,
        });
        self.sign(&payload, &|der| {
            if next.is_cross_cert(der)? {
                Ok(())
            } else {
                Err(unavailable(format_args!(
                    "its profile {CROSS_PROFILE:?} made no CA of the new root's subject and key"
                )))
            }
        })
    }

    /// Tries each server in turn. Returns the first certificate that passes `verify`, as PEM.
    fn sign(
        &self,
        payload: &Value,
        check: &dyn Fn(&CertificateDer<'_>) -> Result<()>,
    ) -> Result<String> {
        let mut reasons = Vec::new();
        for url in &self.urls {
            match self
                .post_request(url, payload)
                .and_then(|der| check(&der).map(|()| der))
            {
                Ok(der) => return Ok(encode_pem("CERTIFICATE", &der)),
                Err(error) => reasons.push(format!("external CA {url}: {error}")),
            }
        }
        Err(Error::unavailable(reasons.join("; ")))
    }

    fn post_request(&self, url: &str, payload: &Value) -> Result<CertificateDer<'static>> {
        let (status, body) = skep_http::post_json(url, payload, self.tls.clone(), SERVER_TIMEOUT)?;
        let response: Value = serde_json::from_slice(&body).unwrap_or_default();
        let text = |path: &str| response.pointer(path).and_then(Value::as_str);
        let Some(signed) = text("/result/certificate") else {
            let reason = text("/errors/0/message").unwrap_or("CFSSL signs at /api/v1/cfssl/sign");
            return Err(unavailable(format_args!(
                "no certificate, status {status}: {reason:.200}"
            )));
        };
        Ok(parse_pem_certs(signed)?.swap_remove(0))
    }

    /// Verifies a node certificate in the same way as its peers will.
    fn verify(&self, der: &CertificateDer<'_>, cert: &Certificate) -> Result<()> {
        if cert.not_after.saturating_sub(cert.not_before) < VALIDITY_MIN {
            return Err(unavailable("its profile's \"expiry\" must be at least 2h"));
        }
        let now = self.clock.now().max(cert.signed_at());
        let now = UnixTime::since_unix_epoch(Duration::from_secs(now));
        let name = ServerName::try_from(cert.node.as_str()).map_err(unavailable)?;
        let provider = self.tls.crypto_provider();
        let servers =
            WebPkiServerVerifier::builder_with_provider(self.roots.clone(), provider.clone());
        let clients =
            WebPkiClientVerifier::builder_with_provider(self.roots.clone(), provider.clone());
        let servers = servers.build().map_err(unavailable)?;
        let clients = clients.build().map_err(unavailable)?;
        let verified = servers.verify_server_cert(der, &[], &name, &[], now);
        let verified = verified.and_then(|_| clients.verify_client_cert(der, &[], now));
        verified.map(drop).map_err(|e| {
            unavailable(format_args!(
                "nodes would reject its certificates ({e}): it must sign directly with \
                 the swarm's root CA, for \"server auth\" and \"client auth\""
            ))
        })
    }
}

/// Encodes DER as PEM with LF line ends. The `pem` crate's default is CRLF.
fn encode_pem(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(label, der), config)
}

fn unavailable(reason: impl Display) -> Error {
    Error::unavailable(reason.to_string())
}
