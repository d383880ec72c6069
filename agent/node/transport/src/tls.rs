//! TLS configuration and certificate verification for connections between nodes.
//!
//! **Invariant:** a peer's certificate is accepted only if a CA of this cluster signed it, it names
//! this cluster, its node ID matches its key, it has not expired by the certificate clock, and the
//! node was not removed. Sessions are never resumed, because a ticket would outlive a removal.
//!
//! During a CA rotation, the old CA may cross-sign the new one. A node that knows only the old CA
//! then accepts certificates from the new one.
//!
//! A certificate that is not *yet* valid shows that the local clock is behind. The certificate
//! clock is then advanced, because a CA signed that time.

use crate::identity::{self, Certificate, Clock, Membership, NodeKey};
use crate::limits;
use crate::quic::fixed_window::FixedWindow;
use crate::quic::{frame_cid, path_mtu};
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{AckFrequencyConfig, IdleTimeout, TransportConfig, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, PeerIncompatible, RootCertStore,
    SignatureScheme,
};
use skep_base::error::{Error, Result};
use skep_base::tls::provider;
use skep_control::engine::Trust;
use skep_control::wire::{VERSION, VERSION_MIN};
use skep_http::CipherPreference;
use skep_model::{ClusterId, NodeId, NodeRole};
use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// ALPN prefix, followed by the protocol version.
const ALPN: &str = "skep/";
/// The full ALPN identifier of frame connections.
const ALPN_FRAMES: &[u8] = b"skep-frames/1";
/// The server name that a joining node uses, since it does not know the manager's ID yet.
pub(crate) const JOIN_SERVER_NAME: &str = "manager.skep";

/// Maximum certificates after the leaf: its issuer, plus a cross-signed certificate for each CA
/// that may be retiring.
const ISSUERS_MAX: usize = 4;

/// The certificate chain that a peer presented.
pub(crate) struct PeerCertChain {
    pub(crate) leaf: CertificateDer<'static>,
    issuers: Vec<CertificateDer<'static>>,
}

/// This node's TLS identity, trusted CAs and QUIC configurations.
pub(crate) struct TlsState {
    pub(crate) cluster: ClusterId,
    /// The leaf certificate that this node presents.
    pub(crate) leaf: Arc<CertificateDer<'static>>,
    /// On a manager, the CA digest of the join tokens that can verify it.
    pub(crate) join_digest: Option<String>,
    chain_pem: String,
    ca_certs_pem: Vec<String>,
    ca_crosses_pem: Vec<String>,
    pub(crate) verifier: Arc<MemberVerifier>,
    pub(crate) client: quinn::ClientConfig,
    pub(crate) server: quinn::ServerConfig,
    pub(crate) frames: QuicConfigs,
}

/// QUIC configurations for frame connections, which use the same certificates.
pub(super) struct QuicConfigs {
    pub(crate) client: quinn::ClientConfig,
    pub(crate) server: quinn::ServerConfig,
}

/// Whether a connection carries control traffic, overlay frames or a client's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Control,
    Frames,
    Client,
}

impl TlsState {
    pub(crate) fn new(
        member: &Membership,
        removed: BTreeSet<NodeId>,
        key: &NodeKey,
        clock: &Arc<Clock>,
    ) -> Result<Self> {
        Self::build(
            member.cluster.clone(),
            member.chain_pem.clone(),
            (member.ca_certs_pem.clone(), member.ca_crosses_pem.clone()),
            removed,
            (key, clock),
        )
    }

    /// Returns a copy with the CAs and removed nodes of `trust`, or `None` if nothing changed.
    pub(crate) fn with_trust(
        &self,
        trust: &Trust,
        key: &NodeKey,
        clock: &Arc<Clock>,
    ) -> Result<Option<Self>> {
        let current = (&self.ca_certs_pem, &self.ca_crosses_pem);
        let cas = if trust.ca_certs_pem.is_empty() {
            current
        } else {
            (&trust.ca_certs_pem, &trust.ca_crosses_pem)
        };
        if cas == current && trust.removed == self.verifier.removed {
            return Ok(None);
        }
        let cas = (cas.0.clone(), cas.1.clone());
        let cluster = self.cluster.clone();
        let chain = self.chain_pem.clone();
        Self::build(cluster, chain, cas, trust.removed.clone(), (key, clock)).map(Some)
    }

    /// Returns the configuration for a client with an access key, if this node is a manager. It is
    /// built for each connection, so that it takes no memory in between.
    pub(crate) fn for_clients(
        &self,
        key: &NodeKey,
        clock: &Arc<Clock>,
    ) -> Option<quinn::ServerConfig> {
        self.join_digest.as_ref()?;
        let server = rustls::ServerConfig::builder_with_details(provider(), clock.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .ok()?
            .with_client_cert_verifier(Arc::new(skep_remote::protocol::KeyPossession))
            .with_single_cert(vec![(*self.leaf).clone()], key.private());
        server_config(server.ok()?, Purpose::Client).ok()
    }

    fn build(
        cluster: ClusterId,
        chain_pem: String,
        (ca_certs_pem, ca_crosses_pem): (Vec<String>, Vec<String>),
        removed: BTreeSet<NodeId>,
        (key, clock): (&NodeKey, &Arc<Clock>),
    ) -> Result<Self> {
        let mut chain = identity::parse_pem_certs(&chain_pem)?;
        for pem in &ca_crosses_pem {
            chain.extend(identity::parse_pem_certs(pem)?);
        }
        let leaf = chain.first().cloned();
        let leaf = leaf.ok_or_else(|| Error::internal("no certificate in the chain"))?;
        let is_manager = Certificate::parse(&leaf).is_ok_and(|it| it.role == NodeRole::Manager);
        let join_digest = chain.get(1).filter(|_| is_manager).map(identity::digest);
        let verifier = MemberVerifier::new(&ca_certs_pem, cluster.clone(), removed, clock)?;
        let verifier = Arc::new(verifier);
        let client = client_builder(clock)?
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(chain.clone(), key.private())
            .map_err(tls_error)?;
        let server = rustls::ServerConfig::builder_with_details(provider(), clock.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(verifier.clone())
            .with_single_cert(chain, key.private())
            .map_err(tls_error)?;
        let mut frames_client = client_config(client.clone(), Purpose::Frames)?;
        frames_client.initial_dst_cid_provider(Arc::new(frame_cid::initial_cid));
        Ok(Self {
            cluster,
            leaf: Arc::new(leaf),
            join_digest,
            chain_pem,
            ca_certs_pem,
            ca_crosses_pem,
            verifier,
            frames: QuicConfigs {
                client: frames_client,
                server: server_config(server.clone(), Purpose::Frames)?,
            },
            client: client_config(client, Purpose::Control)?,
            server: server_config(server, Purpose::Control)?,
        })
    }
}

/// The signature methods that rustls's server and client verifier traits have in common.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            Err(PeerIncompatible::Tls13RequiredForQuic.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, rustls::Error> {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signature, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            // Node keys are always Ed25519.
            vec![SignatureScheme::ED25519]
        }
    };
}

/// Verifies the certificates of members.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    cluster: ClusterId,
    removed: BTreeSet<NodeId>,
    clock: Arc<Clock>,
    servers: Arc<WebPkiServerVerifier>,
    clients: Arc<dyn ClientCertVerifier>,
}

impl MemberVerifier {
    fn new(
        ca_certs_pem: &[String],
        cluster: ClusterId,
        removed: BTreeSet<NodeId>,
        clock: &Arc<Clock>,
    ) -> Result<Self> {
        let mut roots = RootCertStore::empty();
        for pem in ca_certs_pem {
            for der in identity::parse_pem_certs(pem)? {
                roots.add(der).map_err(tls_error)?;
            }
        }
        let roots = Arc::new(roots);
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider());
        Ok(Self {
            cluster,
            removed,
            clock: clock.clone(),
            servers: servers.build().map_err(no_ca_error)?,
            // A joining node has no certificate yet.
            clients: clients
                .clear_root_hint_subjects()
                .allow_unauthenticated()
                .build()
                .map_err(no_ca_error)?,
        })
    }

    /// Verifies the chain of an open connection against the current CAs and removed nodes.
    pub(crate) fn reverify(&self, chain: &PeerCertChain) -> Result<(), rustls::Error> {
        let PeerCertChain { leaf, issuers } = chain;
        let certificate = self.check_membership(leaf, issuers)?;
        // Ignore expiry here. It is checked at the next handshake.
        let time = UnixTime::since_unix_epoch(Duration::from_secs(certificate.signed_at()));
        let verified = self.clients.verify_client_cert(leaf, issuers, time);
        verified.map(drop)
    }

    /// Runs `verify`, and tells the clock what the certificate shows about the time.
    fn verify_at<T>(
        &self,
        now: UnixTime,
        certificate: &Certificate,
        verify: impl Fn(UnixTime) -> Result<T, rustls::Error>,
    ) -> Result<T, rustls::Error> {
        let verified = verify(verification_time(now, certificate));
        if verified.is_ok() {
            self.clock.observe(certificate.signed_at());
        } else if certificate.not_after < now.as_secs()
            && verify(verification_time(proven_time(&self.clock), certificate)).is_ok()
        {
            self.clock.doubt();
        }
        verified
    }

    fn check_membership(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
    ) -> Result<Certificate, rustls::Error> {
        check_chain_length(issuers)?;
        let certificate =
            Certificate::parse(leaf).map_err(|e| rustls::Error::General(e.message))?;
        if certificate.cluster != self.cluster {
            return Err(rejection(format!(
                "node {} belongs to cluster {}, not {}",
                certificate.node, certificate.cluster, self.cluster
            )));
        }
        if self.removed.contains(&certificate.node) {
            log::info!("node {} was removed from the cluster", certificate.node);
            return Err(CertificateError::Revoked.into());
        }
        Ok(certificate)
    }
}

impl ServerCertVerifier for MemberVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let certificate = self.check_membership(leaf, issuers)?;
        self.verify_at(now, &certificate, |time| {
            self.servers
                .verify_server_cert(leaf, issuers, name, &[], time)
        })
    }

    verify_signatures!();
}

impl ClientCertVerifier for MemberVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let certificate = self.check_membership(leaf, issuers)?;
        self.verify_at(now, &certificate, |time| {
            self.clients.verify_client_cert(leaf, issuers, time)
        })
    }

    verify_signatures!();
}

/// A reason for rejecting a server that a joining node reports to the user.
#[derive(Clone, Copy, Debug)]
pub(crate) enum JoinRejection {
    WrongCa,
    NotAManager,
}

/// Accepts a manager whose certificate was issued by a pinned CA or, if this node is a member, by a
/// CA that it already trusts.
#[derive(Debug)]
struct PinnedCaVerifier {
    /// Digests of the accepted CAs.
    digests: Vec<String>,
    /// The node's own verifier, if it is a member. It may know only a retiring CA.
    verifier: Option<Arc<MemberVerifier>>,
    clock: Arc<Clock>,
    /// Receives the reason for a rejection, because quinn reports a TLS error only as text.
    rejected: Arc<OnceLock<JoinRejection>>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        check_chain_length(issuers)?;
        let Some(issuer) = issuers.first() else {
            return Err(rejection(
                "received a certificate without its CA certificate".into(),
            ));
        };
        let is_pinned = self.digests.contains(&identity::digest(issuer));
        let member_verifier = self.verifier.as_ref().filter(|_| !is_pinned);
        if !is_pinned && member_verifier.is_none() {
            let _ = self.rejected.set(JoinRejection::WrongCa);
            // Swarm's error text.
            return Err(rejection("remote CA does not match fingerprint".into()));
        }
        let certificate =
            Certificate::parse(leaf).map_err(|e| rustls::Error::General(e.message))?;
        if certificate.role != NodeRole::Manager {
            let _ = self.rejected.set(JoinRejection::NotAManager);
            return Err(rejection(format!(
                "node {} is not a manager",
                certificate.node
            )));
        }
        let name = ServerName::try_from(certificate.node.as_str());
        let name = name.map_err(|e| rejection(e.to_string()))?;
        // This request is how a node learns the swarm's time, so its own clock must not prevent it.
        let is_removed = |it: &Arc<MemberVerifier>| it.removed.contains(&certificate.node);
        let now = if self.verifier.as_ref().is_some_and(is_removed) {
            now
        } else {
            proven_time(&self.clock)
        };
        if let Some(member_verifier) = member_verifier {
            return member_verifier.verify_server_cert(leaf, issuers, &name, &[], now);
        }
        let mut roots = RootCertStore::empty();
        roots.add(issuer.clone())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
        let verifier = verifier.build().map_err(|e| rejection(e.to_string()))?;
        let time = verification_time(now, &certificate);
        let verified = verifier.verify_server_cert(leaf, &[], &name, &[], time)?;
        self.clock.observe(certificate.signed_at());
        Ok(verified)
    }

    verify_signatures!();
}

/// Returns a client configuration for joining: it verifies the server by CA digest and presents no
/// certificate. `verifier` is the node's own verifier, if it is a member. `rejected` is set if
/// the server has another CA or is not a manager.
pub(crate) fn join_client_config(
    digests: &[String],
    verifier: Option<Arc<MemberVerifier>>,
    clock: &Arc<Clock>,
    rejected: Arc<OnceLock<JoinRejection>>,
) -> Result<quinn::ClientConfig> {
    let pinned = PinnedCaVerifier {
        digests: digests.to_vec(),
        verifier,
        clock: clock.clone(),
        rejected,
    };
    let client = client_builder(clock)?
        .with_custom_certificate_verifier(Arc::new(pinned))
        .with_no_client_auth();
    client_config(client, Purpose::Control)
}

/// Returns the peer's certificate chain, or `None` if it presented none.
pub(crate) fn peer_chain(connection: &quinn::Connection) -> Option<PeerCertChain> {
    let chain = connection.peer_identity()?;
    let chain = chain.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    let mut chain = chain.into_iter();
    Some(PeerCertChain {
        leaf: chain.next()?,
        issuers: chain.collect(),
    })
}

/// Limits the chain length, so that a peer cannot force more signature checks than a member needs.
fn check_chain_length(issuers: &[CertificateDer<'_>]) -> Result<(), rustls::Error> {
    match issuers.len() {
        0..=ISSUERS_MAX => Ok(()),
        count => Err(rejection(format!(
            "certificate chain has {count} issuers, at most {ISSUERS_MAX} are allowed"
        ))),
    }
}

/// Returns the supported ALPN identifiers, newest first.
fn alpn_protocols(purpose: Purpose) -> Vec<Vec<u8>> {
    match purpose {
        Purpose::Frames => return vec![ALPN_FRAMES.to_vec()],
        Purpose::Client => return vec![skep_remote::protocol::ALPN.to_vec()],
        Purpose::Control => {}
    }
    let versions = (VERSION_MIN..=VERSION).rev();
    versions
        .map(|version| format!("{ALPN}{version}").into_bytes())
        .collect()
}

/// Returns the negotiated protocol version: the newest that both sides support.
pub(crate) fn negotiated_version(connection: &quinn::Connection) -> u16 {
    let negotiated = || {
        let data = connection.handshake_data()?;
        let data = data.downcast::<HandshakeData>().ok()?;
        let protocol = String::from_utf8(data.protocol?).ok()?;
        protocol.strip_prefix(ALPN)?.parse().ok()
    };
    // QUIC fails the handshake if there is no common protocol.
    negotiated().unwrap_or(VERSION_MIN)
}

/// Returns the verification time: the later of `now` and the certificate's signing time.
fn verification_time(now: UnixTime, certificate: &Certificate) -> UnixTime {
    let signed = certificate.signed_at().min(certificate.not_after);
    UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs().max(signed)))
}

fn proven_time(clock: &Clock) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(clock.proven()))
}

fn client_builder(
    clock: &Arc<Clock>,
) -> Result<rustls::client::danger::DangerousClientConfigBuilder> {
    let builder = rustls::ClientConfig::builder_with_details(provider(), clock.clone());
    let builder = builder.with_protocol_versions(&[&rustls::version::TLS13]);
    Ok(builder.map_err(tls_error)?.dangerous())
}

fn client_config(mut tls: rustls::ClientConfig, purpose: Purpose) -> Result<quinn::ClientConfig> {
    tls.alpn_protocols = alpn_protocols(purpose);
    tls.resumption = Resumption::disabled();
    let tls = QuicClientConfig::try_from(tls).map_err(|e| Error::internal(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.transport_config(Arc::new(transport_config(purpose)?));
    Ok(config)
}

fn server_config(mut tls: rustls::ServerConfig, purpose: Purpose) -> Result<quinn::ServerConfig> {
    tls.alpn_protocols = alpn_protocols(purpose);
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;
    CipherPreference::detect().apply_to(&mut tls);
    let tls = QuicServerConfig::try_from(tls).map_err(|e| Error::internal(e.to_string()))?;
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    config
        .transport_config(Arc::new(transport_config(purpose)?))
        .max_incoming(limits::HANDSHAKES_MAX)
        .migration(true);
    Ok(config)
}

/// Returns the QUIC transport settings for `purpose`.
///
/// Control connections keep the default ACK policy (every second packet, or after 25 ms), so a
/// probe's reply carries its ACK. QUIC does not allow requesting a delay above the RTT anyway.
/// Frame connections send fewer ACKs, because frames are never retransmitted.
fn transport_config(purpose: Purpose) -> Result<TransportConfig> {
    let (idle, datagrams_in, datagrams_out) = match purpose {
        Purpose::Client => return Ok(crate::clients::transport_config()),
        Purpose::Control => (
            limits::IDLE_TIMEOUT,
            limits::DATAGRAM_RECV_BUFFER,
            limits::DATAGRAM_SEND_BUFFER,
        ),
        Purpose::Frames => (
            limits::FRAMES_IDLE_TIMEOUT,
            limits::FRAMES_RECV_BUFFER,
            limits::FRAMES_SEND_BUFFER,
        ),
    };
    let idle = IdleTimeout::try_from(idle);
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(Some(idle.map_err(|e| Error::internal(e.to_string()))?))
        .keep_alive_interval(None)
        .initial_rtt(limits::INITIAL_RTT)
        .stream_receive_window(limits::STREAM_WINDOW.into())
        .receive_window(limits::CONNECTION_WINDOW.into())
        .send_window(limits::SEND_WINDOW)
        .datagram_receive_buffer_size(Some(datagrams_in))
        .datagram_send_buffer_size(datagrams_out)
        .crypto_buffer_size(limits::CRYPTO_BUFFER)
        // Raised once the peer is authenticated.
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .max_concurrent_bidi_streams(limits::STREAMS_ANONYMOUS.into());
    match purpose {
        Purpose::Control | Purpose::Client => config
            .mtu_discovery_config(Some(path_mtu::discovery_config()))
            .congestion_controller_factory(Arc::new(crate::quic::min_window::MinWindowCubic)),
        Purpose::Frames => {
            let mut ack_frequency = AckFrequencyConfig::default();
            ack_frequency.ack_eliciting_threshold(limits::FRAMES_ACK_THRESHOLD.into());
            config
                .ack_frequency_config(Some(ack_frequency))
                .congestion_controller_factory(Arc::new(FixedWindow))
        }
    };
    Ok(config)
}

fn rejection(reason: String) -> rustls::Error {
    // Debug level only: the handshake's caller reports the failure.
    log::debug!("rejected a certificate: {reason}");
    rustls::Error::General(reason)
}

fn tls_error(error: rustls::Error) -> Error {
    Error::internal(format!("TLS: {error}"))
}

fn no_ca_error(error: rustls::server::VerifierBuilderError) -> Error {
    Error::internal(format!("no trusted cluster CA: {error}"))
}
