//! Joining a cluster and renewing a node certificate.
//!
//! The client presents no certificate, because it has none or it has expired. Its CSR proves that
//! it holds its key. The server must be a manager whose certificate was issued by an expected CA,
//! or by a CA that the node already trusts as a member. The connection carries one request and is
//! then closed.

use super::frame::{self, Fault, soon};
use super::link::{CloseCode, close};
use super::{Event, Shared, dial, limits, socket, tls};
use crate::error::{Error, Result};
use crate::identity::Membership;
use quinn::{Connection, RecvStream, SendStream};
use serde::{Deserialize, Serialize};
use skep_control::model::{Availability, ClusterId};
use skep_control::wire::{Contact, Kind};
use smol::Timer;
use smol::channel::Sender;
use smol::future::or;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A request for a node certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinAsk {
    /// The join token. `None` when an existing member renews its certificate.
    pub(crate) token: Option<String>,
    /// The CSR, in DER. It proves possession of the key, which identifies the node.
    pub(crate) request: Vec<u8>,
    /// The node's description, encoded by the caller.
    pub(crate) description: Vec<u8>,
    /// The address to advertise. `None` means the request's source address.
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) availability: Availability,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    Admitted(Box<Admitted>),
    Refused {
        /// The error text, worded as in Docker where possible.
        reason: String,
        /// The failure is temporary: a retry, or another manager, may succeed.
        is_passing: bool,
    },
    /// The node that requested a renewal is no longer a member.
    NotAMember,
}

/// The certificate and cluster information that an admitted node receives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admitted {
    pub(crate) cluster: ClusterId,
    /// PEM: the node's certificate, then its issuer's.
    pub(crate) chain_pem: String,
    /// PEM: the trusted CA certificates.
    pub(crate) ca_certs_pem: Vec<String>,
    pub(crate) managers: Vec<Contact>,
    /// The node's advertised address.
    pub(crate) addr: SocketAddr,
    /// PEM: as [`Membership::ca_crosses_pem`].
    pub(crate) ca_crosses_pem: Vec<String>,
}

impl Admitted {
    /// Converts this into the stored form, with `addr` as the advertised address.
    pub(crate) fn membership(self, addr: SocketAddr) -> Membership {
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
pub(crate) struct JoinReply(Sender<JoinAnswer>);

impl JoinReply {
    pub(crate) fn answer(self, answer: JoinAnswer) {
        // The client may have disconnected.
        let _ = self.0.try_send(answer);
    }
}

/// Sends a join request to the manager at `addr`.
pub(super) async fn ask(
    shared: &Arc<Shared>,
    addr: SocketAddr,
    digests: &[String],
    ask: &JoinAsk,
) -> Result<JoinAnswer> {
    let within = |e: &dyn Display| Error::unavailable(format!("manager at {addr}: {e}"));
    let judge = shared.standing().map(|standing| standing.judge.clone());
    let config = tls::stranger(digests, judge, &shared.clock)?;
    let connection = dial::handshake(shared, config, addr, tls::STRANGER).await;
    let connection = connection.map_err(|e| within(&e))?;
    let answer = soon(
        limits::JOIN + limits::FRAME_STALL,
        converse(&connection, ask),
    )
    .await;
    let why = connection.close_reason();
    dial::done(&connection);
    // The peer's close reason is more informative than the stream error.
    answer.map_err(|fault| match why {
        Some(why) => within(&why),
        None => within(&fault),
    })
}

async fn converse(connection: &Connection, ask: &JoinAsk) -> Result<JoinAnswer, Fault> {
    let streams = connection.open_bi().await;
    let (mut send, mut receive) = streams.map_err(|e| Fault::Gone(e.to_string()))?;
    frame::write_hello(&mut send, tls::version(connection), Kind::Join).await?;
    let asked = frame::encode(ask).ok_or(Fault::Garbage("question"))?;
    frame::write(&mut send, &asked).await?;
    let _ = send.finish();
    let bytes = frame::read(&mut receive, |_| limits::JOIN_FRAME_MAX).await?;
    frame::decode(&bytes.ok_or(Fault::Half)?, "answer")
}

/// Serves a connection without a client certificate. It may send one join request.
pub(super) async fn stranger(shared: &Arc<Shared>, connection: &Connection) {
    let from = socket::remote(connection);
    let Some(place) = shared.strangers.take(from.ip()) else {
        return close(
            connection,
            CloseCode::Busy,
            "too many nodes are joining at once",
        );
    };
    let heard = soon(limits::JOIN + limits::FRAME_STALL, async {
        let streams = soon(limits::FRAME_STALL, async {
            let streams = connection.accept_bi().await;
            streams.map_err(|e| Fault::Gone(e.to_string()))
        });
        let (mut send, mut receive) = streams.await?;
        match frame::read_hello(&mut receive).await? {
            Kind::Join => serve(shared, from, &mut send, &mut receive).await,
            kind if kind.may_open(None) => Ok(()),
            kind => {
                shared.tell_of(from, &format!("{kind:?} without a certificate"));
                close(
                    connection,
                    CloseCode::Violation,
                    "without a certificate one may only join",
                );
                Ok(())
            }
        }
    });
    let crowded_out = async {
        place.lost().await;
        Err(Fault::Gone("evicted to admit other joining nodes".into()))
    };
    if let Err(fault) = or(heard, crowded_out).await {
        shared.tell_of(from, &format!("join: {fault}"));
        close(connection, CloseCode::Violation, &fault.to_string());
    }
    // The client closes the connection after it has read the response.
    let gone = async {
        connection.closed().await;
    };
    or(gone, async {
        Timer::after(limits::LINGER).await;
    })
    .await;
    dial::done(connection);
}

/// Reads one join request and writes the response.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    from: SocketAddr,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), Fault> {
    let asked = frame::read(receive, |_| limits::JOIN_FRAME_MAX);
    let bytes = soon(limits::FRAME_STALL, asked).await?;
    let ask = frame::decode(&bytes.ok_or(Fault::Half)?, "question")?;
    // Count the request only while it is evaluated. Otherwise a member that opens streams and
    // stalls could keep all others from getting certificates.
    let judging = Judging::begin(shared);
    let answer = match shared.joins.load(Ordering::Relaxed) > limits::JOINS_MAX {
        true => passing("too many nodes are joining at once"),
        false => judge(shared, from, ask).await,
    };
    drop(judging);
    let bytes = frame::encode(&answer).ok_or(Fault::Garbage("answer"))?;
    frame::write(send, &bytes).await?;
    let _ = send.finish();
    Ok(())
}

/// Guard that counts a join request while it is being evaluated.
struct Judging(Arc<Shared>);

impl Judging {
    fn begin(shared: &Arc<Shared>) -> Self {
        shared.joins.fetch_add(1, Ordering::Relaxed);
        Self(shared.clone())
    }
}

impl Drop for Judging {
    fn drop(&mut self) {
        self.0.joins.fetch_sub(1, Ordering::Relaxed);
    }
}

async fn judge(shared: &Shared, from: SocketAddr, ask: JoinAsk) -> JoinAnswer {
    let (reply, answer) = smol::channel::bounded(1);
    let reply = JoinReply(reply);
    shared.tell(Event::Join { from, ask, reply }).await;
    let late = async {
        Timer::after(limits::JOIN).await;
        passing("the managers did not respond in time")
    };
    let answered = async {
        let answer = answer.recv().await;
        answer.unwrap_or_else(|_| passing("this manager cannot handle the join request now"))
    };
    or(answered, late).await
}

fn passing(reason: &str) -> JoinAnswer {
    JoinAnswer::Refused {
        reason: reason.into(),
        is_passing: true,
    }
}

#[cfg(test)]
mod compat {
    use super::*;

    #[test]
    fn reads_format_1() {
        skep_compat::postcard::<JoinAsk>("join-request");
        skep_compat::postcard::<JoinAnswer>("join-response");
    }
}
