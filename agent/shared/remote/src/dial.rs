//! Connects to one address, and checks who answers.

use crate::protocol::{self, ALPN, CID_PREFIX, Greeting, KeyPossession, OPEN};
use crate::{KeyFile, Stream, socket, trust};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, ConnectionError, ConnectionId, Endpoint};
use ring::rand::{SecureRandom as _, SystemRandom};
use rustls::pki_types::PrivatePkcs8KeyDer;
use skep_ca::Certificate;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// More than the swarm's quota for cross-signed certificates.
const GREETING_BYTES_MAX: usize = 64 << 10;
const KEEP_ALIVE: Duration = Duration::from_secs(1);
pub(crate) const SILENT: &str = "no answer";

/// A connection to a manager of the key's CA.
pub(crate) struct Link {
    pub(crate) connection: Connection,
    pub(crate) certificate: Certificate,
    pub(crate) greeting: Greeting,
    pub(crate) trust_root: String,
    pub(crate) since: Instant,
}

pub(crate) fn config(key: &KeyFile) -> io::Result<ClientConfig> {
    let pair = key.pair()?;
    let certificate = rcgen::CertificateParams::default().self_signed(&pair);
    let chain = vec![certificate.map_err(io::Error::other)?.der().clone()];
    let mut tls = rustls::ClientConfig::builder_with_provider(skep_base::tls::provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(KeyPossession))
        .with_client_auth_cert(chain, PrivatePkcs8KeyDer::from(pair.serialize_der()).into())
        .map_err(io::Error::other)?;
    tls.alpn_protocols = vec![ALPN.to_vec()];
    tls.resumption = rustls::client::Resumption::disabled();
    let tls = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
    let mut transport = protocol::transport_config();
    transport.keep_alive_interval(Some(KEEP_ALIVE));
    transport.max_concurrent_uni_streams(1_u8.into());
    let mut config = ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(transport));
    config.initial_dst_cid_provider(Arc::new(|| {
        let mut random = [0; 10];
        // Without randomness, the handshake fails anyway.
        let _ = SystemRandom::new().fill(&mut random);
        ConnectionId::new(&[CID_PREFIX, &random].concat())
    }));
    Ok(config)
}

/// The error says in a few words what is at the address.
pub(crate) async fn dial(
    config: ClientConfig,
    trust_root: &str,
    addr: SocketAddr,
) -> io::Result<Link> {
    let socket = socket::for_quic(addr.is_ipv4())?;
    let runtime = Arc::new(quinn::SmolRuntime);
    let endpoint = Endpoint::new_with_abstract_socket(Default::default(), None, socket, runtime)?;
    let connecting = endpoint.connect_with(config, addr, "manager.skep");
    let connection = connecting
        .map_err(io::Error::other)?
        .await
        .map_err(explain)?;
    let mut stream = connection.accept_uni().await.map_err(explain)?;
    let bytes = stream.read_to_end(GREETING_BYTES_MAX).await.ok();
    let greeting = bytes.and_then(|bytes| Greeting::parse(&bytes));
    let greeting = greeting.ok_or_else(|| io::Error::other("an invalid answer"))?;
    let (certificate, trust_root) = protocol::peer_certificate(&connection)
        .and_then(|leaf| trust::verify(trust_root, &leaf, &greeting))
        .ok_or_else(|| io::Error::other("a node of another fleet"))?;
    Ok(Link {
        connection,
        certificate,
        greeting,
        trust_root,
        since: Instant::now(),
    })
}

/// Quotes nothing of the peer, which is not authenticated.
fn explain(error: ConnectionError) -> io::Error {
    io::Error::other(match error {
        ConnectionError::TimedOut => SILENT,
        _ => "not a manager, or not ready",
    })
}

impl Link {
    /// Returns a stream that the manager has accepted, and whether the manager has a leader.
    pub(crate) async fn open(&self) -> io::Result<(Stream, bool)> {
        use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
        let (send, receive) = self.connection.open_bi().await?;
        let mut stream = Stream {
            send,
            recv: receive,
        };
        let mut answer = [0];
        stream.write_all(&[OPEN]).await?;
        stream.read_exact(&mut answer).await?;
        Ok((stream, answer == [1]))
    }
}
