//! Joining a cluster and renewing a node certificate.
//!
//! The client presents no certificate, because it has none or it has expired. Its CSR proves that
//! it holds its key. The server must be a manager whose certificate was issued by an expected CA,
//! or by a CA that the node already trusts as a member. The connection carries one request and is
//! then closed.

use crate::channel::codec::{self, FrameError, with_timeout};
use crate::identity::Membership;
use crate::peer::connection::{CloseCode, close};
use crate::peer::dial;
use crate::quic::socket;
use crate::tls::{self, JoinRejection};
use crate::{Event, Shared, limits};
use quinn::{Connection, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use skep_base::error::{Error, Result};
use skep_control::wire::{Contact, StreamKind};
use skep_model::{Availability, ClusterId};
use smol::Timer;
use smol::channel::Sender;
use smol::future::or;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

/// A request for a node certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The join token. `None` when an existing member renews its certificate.
    pub token: Option<String>,
    /// The CSR, in DER. It proves possession of the key, which identifies the node.
    #[serde(rename = "request")]
    pub csr: Vec<u8>,
    /// The node's description, encoded by the caller.
    pub description: Vec<u8>,
    /// The address to advertise. `None` means the request's source address.
    pub advertise: Option<SocketAddr>,
    pub availability: Availability,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinDecision {
    Admitted(Box<Admission>),
    Refused {
        /// The error text, worded as in Docker where possible.
        reason: String,
        /// The failure is temporary: a retry, or another manager, may succeed.
        #[serde(rename = "is_passing")]
        is_transient: bool,
    },
    /// The node that requested a renewal is no longer a member.
    NotAMember,
}

/// Why a join request got no decision. Each variant holds an error that names the server.
#[derive(Debug)]
pub enum JoinError {
    /// The server's certificate is from none of the expected CAs. The request was not sent.
    WrongCa(Error),
    /// The server is a worker. The request was not sent.
    NotAManager(Error),
    /// Any other failure, such as a timeout.
    Other(Error),
}

impl From<JoinError> for Error {
    fn from(error: JoinError) -> Self {
        let (JoinError::WrongCa(error) | JoinError::NotAManager(error) | JoinError::Other(error)) =
            error;
        error
    }
}

/// The certificate and cluster information that an admitted node receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub cluster: ClusterId,
    /// PEM: the node's certificate, then its issuer's.
    pub chain_pem: String,
    /// PEM: the trusted CA certificates.
    pub ca_certs_pem: Vec<String>,
    pub managers: Vec<Contact>,
    /// The node's advertised address.
    pub addr: SocketAddr,
    /// PEM: as [`Membership::ca_crosses_pem`].
    pub ca_crosses_pem: Vec<String>,
}

impl Admission {
    /// Converts this into the stored form, with `addr` as the advertised address.
    pub fn into_membership(self, addr: SocketAddr) -> Membership {
        Membership {
            cluster: self.cluster,
            chain_pem: self.chain_pem,
            ca_certs_pem: self.ca_certs_pem,
            addr,
            managers: self.managers,
            ca_crosses_pem: self.ca_crosses_pem,
        }
    }
}

/// Sends the response to a join request. If it is dropped unused, the client gets a temporary
/// failure.
pub struct JoinResponder {
    sender: Sender<JoinDecision>,
}

impl JoinResponder {
    pub fn respond(self, response: JoinDecision) {
        // The client may have disconnected.
        let _ = self.sender.try_send(response);
    }
}

/// Sends a join request to the manager at `addr`.
pub(crate) async fn send_request(
    shared: &Arc<Shared>,
    addr: SocketAddr,
    digests: &[String],
    request: &JoinRequest,
) -> Result<JoinDecision, JoinError> {
    let context = |e: &dyn Display| Error::unavailable(format!("manager at {addr}: {e}"));
    let verifier = shared.tls().map(|tls_state| tls_state.verifier.clone());
    let rejected = Arc::new(OnceLock::new());
    let config = tls::join_client_config(digests, verifier, &shared.clock, rejected.clone())
        .map_err(JoinError::Other)?;
    let connection = dial::handshake(shared, config, addr, tls::JOIN_SERVER_NAME).await;
    let connection = connection.map_err(|e| match rejected.get() {
        Some(JoinRejection::WrongCa) => JoinError::WrongCa(context(&e)),
        Some(JoinRejection::NotAManager) => JoinError::NotAManager(context(&e)),
        None => JoinError::Other(context(&e)),
    })?;
    let response = with_timeout(
        limits::JOIN_TIMEOUT + limits::READ_TIMEOUT,
        exchange(&connection, request),
    )
    .await;
    let reason = connection.close_reason();
    dial::close_normally(&connection);
    // The peer's close reason is more informative than the stream error.
    response.map_err(|error| match reason {
        Some(reason) => JoinError::Other(context(&reason)),
        None => JoinError::Other(context(&error)),
    })
}

async fn exchange(
    connection: &Connection,
    request: &JoinRequest,
) -> Result<JoinDecision, FrameError> {
    let streams = connection.open_bi().await;
    let (mut send, mut receive) = streams.map_err(|e| FrameError::Closed(e.to_string()))?;
    codec::write_hello(
        &mut send,
        tls::negotiated_version(connection),
        StreamKind::Join,
    )
    .await?;
    let encoded = codec::encode(request).ok_or(FrameError::Malformed("join request"))?;
    codec::write(&mut send, &encoded).await?;
    let _ = send.finish();
    let bytes = codec::read(&mut receive, |_| limits::JOIN_FRAME_MAX).await?;
    codec::decode(&bytes.ok_or(FrameError::Truncated)?, "join response")
}

/// Serves a connection without a client certificate. It may send one join request.
pub(crate) async fn serve_anonymous(shared: &Arc<Shared>, connection: &Connection) {
    let from = socket::remote(connection);
    let Some(permit) = shared.anonymous.acquire(from.ip()) else {
        return close(
            connection,
            CloseCode::Busy,
            "too many nodes are joining at once",
        );
    };
    let served = with_timeout(limits::JOIN_TIMEOUT + limits::READ_TIMEOUT, async {
        let streams = with_timeout(limits::READ_TIMEOUT, async {
            let streams = connection.accept_bi().await;
            streams.map_err(|e| FrameError::Closed(e.to_string()))
        });
        let (mut send, mut receive) = streams.await?;
        match codec::read_hello(&mut receive).await? {
            StreamKind::Join => serve(shared, from, &mut send, &mut receive).await,
            kind if kind.may_open(None) => Ok(()),
            kind => {
                shared.log_anonymous(from, &format!("{kind:?} without a certificate"));
                close(
                    connection,
                    CloseCode::Violation,
                    "a peer without a certificate may only join",
                );
                Ok(())
            }
        }
    });
    let evicted = async {
        permit.evicted().await;
        Err(FrameError::Closed(
            "evicted to admit other joining nodes".into(),
        ))
    };
    if let Err(error) = or(served, evicted).await {
        shared.log_anonymous(from, &format!("join: {error}"));
        close(connection, CloseCode::Violation, &error.to_string());
    }
    // The client closes the connection after it has read the response.
    let closed = async {
        connection.closed().await;
    };
    or(closed, async {
        Timer::after(limits::LINGER).await;
    })
    .await;
    dial::close_normally(connection);
}

/// Reads one join request and writes the response.
pub(crate) async fn serve(
    shared: &Arc<Shared>,
    from: SocketAddr,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), FrameError> {
    let read = codec::read(receive, |_| limits::JOIN_FRAME_MAX);
    let bytes = with_timeout(limits::READ_TIMEOUT, read).await?;
    let request = codec::decode(&bytes.ok_or(FrameError::Truncated)?, "join request")?;
    // Count the request only while it is evaluated. Otherwise a member that opens streams and
    // stalls could keep all others from getting certificates.
    let guard = JoinGuard::new(shared);
    let response = if shared.joins.load(Ordering::Relaxed) > limits::JOINS_MAX {
        transient_failure("too many nodes are joining at once")
    } else {
        evaluate(shared, from, request).await
    };
    drop(guard);
    let bytes = codec::encode(&response).ok_or(FrameError::Malformed("join response"))?;
    codec::write(send, &bytes).await?;
    let _ = send.finish();
    Ok(())
}

/// Guard that counts a join request while it is being evaluated.
struct JoinGuard {
    shared: Arc<Shared>,
}

impl JoinGuard {
    fn new(shared: &Arc<Shared>) -> Self {
        shared.joins.fetch_add(1, Ordering::Relaxed);
        Self {
            shared: shared.clone(),
        }
    }
}

impl Drop for JoinGuard {
    fn drop(&mut self) {
        self.shared.joins.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn evaluate(shared: &Shared, from: SocketAddr, request: JoinRequest) -> JoinDecision {
    let (reply, response) = smol::channel::bounded(1);
    let reply = JoinResponder { sender: reply };
    shared
        .emit(Event::Join {
            from,
            request,
            reply,
        })
        .await;
    let timeout = async {
        Timer::after(limits::JOIN_TIMEOUT).await;
        transient_failure("the managers did not respond in time")
    };
    let responded = async {
        let response = response.recv().await;
        response.unwrap_or_else(|_| {
            transient_failure("this manager cannot handle the join request now")
        })
    };
    or(responded, timeout).await
}

fn transient_failure(reason: &str) -> JoinDecision {
    JoinDecision::Refused {
        reason: reason.into(),
        is_transient: true,
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<JoinRequest>("join-request");
        skep_compat::postcard::<JoinDecision>("join-response");
    }
}
