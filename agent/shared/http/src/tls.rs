//! TLS trust for servers: the host's CAs, plus each server's own CAs from Docker's `certs.d`.
//! No CA list is built in, because it would go stale along with the binary.

use crate::ciphers::CipherPreference;
use crate::error::{Error, Result};
use crate::url;
use hyper::Uri;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    client::{verify_server_cert_signed_by_trust_anchor, verify_server_name},
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};
use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    path::{Path, PathBuf},
    sync::Arc,
};

/// Docker's directory of CA and client certificates, with a subdirectory for each server.
pub const CERTS_DIR: &str = "/etc/docker/certs.d";
/// Paths of the system CA bundle on common distributions.
const CA_BUNDLE_PATHS: [&str; 4] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Builds and caches the TLS client configuration for each server.
pub struct TlsConfigs {
    /// Has one subdirectory per server, like `/etc/docker/certs.d`.
    certs_dir: PathBuf,
    /// Skips certificate verification, because the server is configured as insecure.
    skip_verify: bool,
    /// Accepts a certificate that is not valid yet.
    has_slow_clock: bool,
    /// Cached by `HOST[:PORT]`, because loading certificates is slow.
    configs: RefCell<BTreeMap<String, Arc<ClientConfig>>>,
}

impl TlsConfigs {
    pub fn new(certs_dir: PathBuf, skip_verify: bool) -> Self {
        let configs = RefCell::default();
        Self {
            certs_dir,
            skip_verify,
            has_slow_clock: false,
            configs,
        }
    }

    /// Accepts certificates from the future, for a board whose clock was never set. This is only
    /// for files that are signed or sealed themselves.
    pub(crate) fn with_slow_clock(mut self) -> Self {
        self.has_slow_clock = true;
        self
    }

    /// Uses the caller's configuration for the one server of `url`.
    pub(crate) fn with_config(url: &Uri, config: Arc<ClientConfig>) -> Self {
        let mut trust = Self::new(PathBuf::new(), false);
        let authority = url::authority(url).to_owned();
        trust.configs.get_mut().insert(authority, config);
        trust
    }

    /// Returns the TLS configuration for `HOST[:PORT]`.
    pub(crate) fn config(&self, authority: &str) -> Result<Arc<ClientConfig>> {
        if let Some(cached) = self.configs.borrow().get(authority) {
            return Ok(Arc::clone(cached));
        }
        let config = Arc::new(self.build_config(authority)?);
        let mut configs = self.configs.borrow_mut();
        configs.insert(authority.to_owned(), Arc::clone(&config));
        Ok(config)
    }

    fn build_config(&self, authority: &str) -> Result<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(CipherPreference::detect().provider());
        let builder = builder
            .with_safe_default_protocol_versions()
            .map_err(|e| Error::internal(format!("tls: {e}")))?;
        let mut roots = TrustedRoots {
            store: RootCertStore::empty(),
            digests: BTreeSet::new(),
        };
        if !self.skip_verify {
            #[cfg(windows)]
            if system_ca_bundle().is_none() {
                roots
                    .store
                    .add_parsable_certificates(crate::windows_roots::root_certificates());
            }
            for path in system_ca_bundle()
                .into_iter()
                .chain(self.cert_files(authority, "crt"))
            {
                roots.add_file(&path)?;
            }
        }
        let verifier = Verifier {
            provider: CipherPreference::detect().provider(),
            roots: (!self.skip_verify).then_some(roots),
            has_slow_clock: self.has_slow_clock,
        };
        let builder = builder
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let Some(certificate) = self.cert_files(authority, "cert").into_iter().next() else {
            return Ok(builder.with_no_client_auth());
        };
        let key = certificate.with_extension("key");
        let text =
            skep_text_file::read_text_marking(&key).map_err(rustls::pki_types::pem::Error::Io);
        let secret = text.and_then(|text| PrivateKeyDer::from_pem_slice(text.as_bytes()));
        let secret = secret.map_err(|e| {
            let name = certificate.display();
            invalid(
                &key,
                &format!("missing key for client certificate {name}: {e}"),
            )
        })?;
        let config = builder.with_client_auth_cert(load_certificates(&certificate)?, secret);
        config.map_err(|e| invalid(&certificate, &e))
    }

    /// Lists the files with an extension in the server's directory, sorted.
    fn cert_files(&self, authority: &str, extension: &str) -> Vec<PathBuf> {
        if cfg!(windows) && !self.certs_dir.is_absolute() {
            return Vec::new();
        }
        // A URL authority contains no slash.
        let entries = fs::read_dir(self.certs_dir.join(authority));
        let paths = entries
            .into_iter()
            .flatten()
            .flatten()
            .map(|entry| entry.path());
        let has_extension = |path: &PathBuf| path.extension().is_some_and(|ext| ext == extension);
        let mut files: Vec<PathBuf> = paths.filter(has_extension).collect();
        files.sort();
        files
    }
}

/// Returns the path of the host's CA bundle, if it has one.
pub fn system_ca_bundle() -> Option<PathBuf> {
    let from_env = env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty());
    let defaults = || {
        let mut defaults = CA_BUNDLE_PATHS.iter().map(PathBuf::from);
        // On Windows, any user can create `\etc`.
        defaults.find(|path| path.is_absolute() && path.exists())
    };
    from_env.map(PathBuf::from).or_else(defaults)
}

/// Returns an insecure verifier that accepts any server certificate.
pub fn insecure_verifier() -> Arc<dyn ServerCertVerifier> {
    Arc::new(Verifier {
        provider: CipherPreference::detect().provider(),
        roots: None,
        has_slow_clock: false,
    })
}

fn invalid(path: &Path, reason: &dyn std::fmt::Display) -> Error {
    Error::invalid(format!("{}: {reason}", path.display()))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>> {
    let text = skep_text_file::read_text_marking(path).map_err(|e| invalid(path, &e))?;
    let all: Result<_, _> = CertificateDer::pem_slice_iter(text.as_bytes()).collect();
    all.map_err(|e| invalid(path, &e))
}

/// The trusted certificates.
#[derive(Debug)]
struct TrustedRoots {
    store: RootCertStore,
    /// The certificates' digests, to recognise a server that presents one of them as its own.
    digests: BTreeSet<Vec<u8>>,
}

fn sha256(certificate: &[u8]) -> Vec<u8> {
    ::ring::digest::digest(&::ring::digest::SHA256, certificate)
        .as_ref()
        .to_vec()
}

impl TrustedRoots {
    fn add_file(&mut self, path: &Path) -> Result<()> {
        for certificate in load_certificates(path)? {
            self.digests.insert(sha256(&certificate));
            // One that rustls cannot parse must not disable the others.
            let _ = self.store.add(certificate);
        }
        Ok(())
    }
}

/// Returns true if webpki rejected a certificate only because of its issuer or its CA flag. webpki
/// checks the validity period before these.
fn is_chain_error(error: &rustls::Error) -> bool {
    match error {
        rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => true,
        rustls::Error::InvalidCertificate(CertificateError::Other(other)) => {
            matches!(
                other.0.downcast_ref(),
                Some(webpki::Error::CaUsedAsEndEntity)
            )
        }
        _ => false,
    }
}

/// Converts a TLS failure to an error, with Docker's message where one is known.
pub(crate) fn tls_error(e: &io::Error) -> Error {
    let inner = e.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>());
    let reason = match inner {
        Some(error) if is_chain_error(error) => {
            "failed to verify certificate: x509: certificate signed by unknown authority: \
             copy its CA certificate to /etc/docker/certs.d/HOST[:PORT]/ca.crt"
                .to_owned()
        }
        Some(
            error @ rustls::Error::InvalidCertificate(
                CertificateError::ExpiredContext { .. }
                | CertificateError::NotValidYetContext { .. },
            ),
        ) => format!("{error}: check this node's clock"),
        Some(rustls::Error::InvalidMessage(_)) => {
            "first record does not look like a TLS handshake".to_owned()
        }
        Some(other) => other.to_string(),
        None => e.to_string(),
    };
    Error::internal(format!("tls: {reason}"))
}

/// Verifies a server as Go does: by its chain, or because its own certificate is
/// trusted. The latter covers the self-signed certificate of `openssl req -x509`,
/// which webpki refuses because it is marked as a CA.
#[derive(Debug)]
struct Verifier {
    provider: Arc<CryptoProvider>,
    /// `None` accepts any certificate.
    roots: Option<TrustedRoots>,
    has_slow_clock: bool,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = &self.roots else {
            return Ok(ServerCertVerified::assertion());
        };
        let leaf = ParsedCertificate::try_from(end_entity)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        let store = &roots.store;
        match verify_server_cert_signed_by_trust_anchor(
            &leaf,
            store,
            intermediates,
            now,
            algorithms,
        ) {
            // The whole chain is then checked at a later time. Each certificate moves that once.
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext {
                not_before,
                ..
            })) if self.has_slow_clock && not_before > now => {
                return self.verify_server_cert(end_entity, intermediates, name, &[], not_before);
            }
            Err(e) if is_chain_error(&e) && roots.digests.contains(&sha256(end_entity)) => {}
            verified => verified?,
        }
        verify_server_name(&leaf, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}
