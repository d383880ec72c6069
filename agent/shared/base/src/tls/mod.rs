//! Mutual TLS for the Docker API over TCP, and TLS client settings for log servers.

#[cfg(target_os = "linux")]
mod listener;

#[cfg(target_os = "linux")]
pub use listener::Listener;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};
use serde::{Deserialize, Serialize};
use skep_http::CipherPreference;
use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);

/// The PEM files for one side of a mutual TLS connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PemFiles {
    /// The CA that signed the peer's certificate.
    pub ca: PathBuf,
    /// This side's certificate, followed by any intermediates.
    pub cert: PathBuf,
    pub key: PathBuf,
}

impl PemFiles {
    /// Reads the files for the client's side. Errors in them have the kind `InvalidData`.
    pub fn client_config(&self) -> io::Result<Arc<ClientConfig>> {
        let (certificates, key) = self.cert_and_key()?;
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_root_certificates(self.roots()?)
            .with_client_auth_cert(certificates, key);
        config.map(Arc::new).map_err(|e| file_error(&self.key, e))
    }

    fn roots(&self) -> io::Result<RootCertStore> {
        let mut roots = RootCertStore::empty();
        for certificate in load_certificates(&self.ca)? {
            roots
                .add(certificate)
                .map_err(|e| file_error(&self.ca, e))?;
        }
        Ok(roots)
    }

    fn cert_and_key(&self) -> io::Result<CertAndKey> {
        load_cert_and_key(&self.cert, &self.key)
    }
}

/// A certificate chain and its private key.
type CertAndKey = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn load_cert_and_key(cert: &Path, key: &Path) -> io::Result<CertAndKey> {
    let text = skep_text_file::read_text_marking(key).map_err(|e| file_error(key, e))?;
    let secret = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|e| file_error(key, e))?;
    Ok((load_certificates(cert)?, secret))
}

/// How a client verifies a server. All files are PEM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientTlsOptions {
    /// The host name or IP address that the server's certificate must match.
    pub name: String,
    /// The trusted CAs. `None` disables certificate verification.
    pub ca: Option<PathBuf>,
    /// The client certificate and key, used if the server requests them.
    #[serde(rename = "own")]
    pub client_cert: Option<(PathBuf, PathBuf)>,
}

impl ClientTlsOptions {
    /// Reads the files and builds the client configuration.
    pub fn config(&self) -> io::Result<Arc<ClientConfig>> {
        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        let builder = match &self.ca {
            None => builder
                .dangerous()
                .with_custom_certificate_verifier(skep_http::insecure_verifier()),
            Some(ca) => {
                let mut roots = RootCertStore::empty();
                // Skip unparsable certificates; fail only if none is usable.
                if roots.add_parsable_certificates(load_certificates(ca)?).0 == 0 {
                    return Err(file_error(ca, "no usable CA certificate in this file"));
                }
                builder.with_root_certificates(roots)
            }
        };
        let config = match &self.client_cert {
            None => builder.with_no_client_auth(),
            Some((cert, key)) => {
                let (certificates, secret) = load_cert_and_key(cert, key)?;
                let config = builder.with_client_auth_cert(certificates, secret);
                config.map_err(|e| file_error(key, e))?
            }
        };
        Ok(Arc::new(config))
    }

    /// Creates the client's TLS state for a new connection.
    pub fn new_connection(&self, config: Arc<ClientConfig>) -> io::Result<ClientConnection> {
        let name = ServerName::try_from(self.name.clone()).map_err(io::Error::other)?;
        ClientConnection::new(config, name).map_err(io::Error::other)
    }

    /// Verifies the server at `address` with a handshake. Blocks; `timeout` is the timeout for the
    /// connect and for each read.
    pub fn check(&self, address: SocketAddr, timeout: Duration) -> io::Result<()> {
        let mut tls = self.new_connection(self.config()?)?;
        let mut socket = TcpStream::connect_timeout(&address, timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        tls.send_close_notify();
        tls.write_tls(&mut socket).map(drop)
    }
}

fn load_certificates(path: &Path) -> io::Result<Vec<CertificateDer<'static>>> {
    let text = skep_text_file::read_text_marking(path).map_err(|e| file_error(path, e))?;
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
    let found = found.map_err(|e| file_error(path, e))?;
    if found.is_empty() {
        Err(file_error(path, "there is no certificate in it"))
    } else {
        Ok(found)
    }
}

fn file_error(path: &Path, reason: impl Display) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("{}: {reason}", path.display()),
    )
}

/// Returns the cryptography for a TLS or QUIC connection, with this CPU's fastest cipher first.
pub fn provider() -> Arc<CryptoProvider> {
    CipherPreference::detect().provider()
}

/// The certificate of a server that asks for no client certificate.
pub struct ServerIdentity {
    pub config: Arc<ServerConfig>,
    certificate: CertificateDer<'static>,
}

impl ServerIdentity {
    /// Reads a certificate chain and its key from PEM files.
    pub fn load(cert: &Path, key: &Path) -> io::Result<Self> {
        let (certificates, secret) = load_cert_and_key(cert, key)?;
        // `load_certificates` returns at least one.
        let certificate = certificates[0].clone();
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_no_client_auth()
            .with_single_cert(certificates, secret)
            .map_err(|e| file_error(key, e))?;
        CipherPreference::detect().apply_to(&mut config);
        Ok(Self {
            config: Arc::new(config),
            certificate,
        })
    }

    /// Returns whether the certificate is valid for a host name.
    pub fn has_name(&self, name: &str) -> bool {
        let parsed = rustls::server::ParsedCertificate::try_from(&self.certificate);
        match (parsed, ServerName::try_from(name)) {
            (Ok(parsed), Ok(name)) => rustls::client::verify_server_name(&parsed, &name).is_ok(),
            _ => false,
        }
    }
}
