//! Becoming a member, and getting another certificate.
//!
//! Who asks shows no certificate, for it has none, or one that ran out: its
//! signing request proves its key. Whom it asks must be a manager whose
//! certificate an expected authority issued, or one that a member believes
//! anyway. The connection carries the one question and is closed.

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

/// A question for a certificate.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JoinAsk {
    /// `None`: another certificate for a node that is a member already.
    pub(crate) token: Option<String>,
    /// DER; says and proves the key, thereby the node.
    pub(crate) request: Vec<u8>,
    /// What the node says of itself, in the words of who asks.
    pub(crate) description: Vec<u8>,
    /// Where others are to reach it. `None`: where it asks from.
    pub(crate) advertise: Option<SocketAddr>,
    pub(crate) availability: Availability,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    Admitted(Box<Admitted>),
    Refused {
        /// Docker's words where it has some.
        reason: String,
        /// Asking again, later or elsewhere, may be answered otherwise.
        is_passing: bool,
    },
    /// Who asked for another certificate is no member any more.
    NotAMember,
}

/// What a member is told at first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Admitted {
    pub(crate) cluster: ClusterId,
    /// PEM: the node's certificate, then its issuer's.
    pub(crate) chain_pem: String,
    /// PEM: the authorities to believe.
    pub(crate) ca_certs_pem: Vec<String>,
    pub(crate) managers: Vec<Contact>,
    /// Where others will reach it.
    pub(crate) addr: SocketAddr,
    /// PEM: as [`Membership::ca_crosses_pem`].
    pub(crate) ca_crosses_pem: Vec<String>,
}

impl Admitted {
    /// As it is kept; others reach the node at `addr`.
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

/// Takes the answer; dropped without one, the asker is told to try elsewhere.
pub(crate) struct JoinReply(Sender<JoinAnswer>);

impl JoinReply {
    pub(crate) fn answer(self, answer: JoinAnswer) {
        // The asker may be gone.
        let _ = self.0.try_send(answer);
    }
}

/// Asks the manager at an address.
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
    // Why the other end closed it says more than that it did.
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

/// Hears a peer that has proven nothing: one question.
pub(super) async fn stranger(shared: &Arc<Shared>, connection: &Connection) {
    let from = socket::remote(connection);
    let Some(place) = shared.strangers.take(from.ip()) else {
        return close(connection, CloseCode::Busy, "too many nodes join at once");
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
        Err(Fault::Gone("others need its place".into()))
    };
    if let Err(fault) = or(heard, crowded_out).await {
        shared.tell_of(from, &format!("join: {fault}"));
        close(connection, CloseCode::Violation, &fault.to_string());
    }
    // The asker closes when it has its answer.
    let gone = async {
        connection.closed().await;
    };
    or(gone, async {
        Timer::after(limits::LINGER).await;
    })
    .await;
    dial::done(connection);
}

/// Answers one question.
pub(super) async fn serve(
    shared: &Arc<Shared>,
    from: SocketAddr,
    send: &mut SendStream,
    receive: &mut RecvStream,
) -> Result<(), Fault> {
    let asked = frame::read(receive, |_| limits::JOIN_FRAME_MAX);
    let bytes = soon(limits::FRAME_STALL, asked).await?;
    let ask = frame::decode(&bytes.ok_or(Fault::Half)?, "question")?;
    // Only while it is judged: a member that opens streams and neither asks nor
    // listens would keep all others from their certificates.
    let judging = Judging::begin(shared);
    let answer = match shared.joins.load(Ordering::Relaxed) > limits::JOINS_MAX {
        true => passing("too many nodes join at once"),
        false => judge(shared, from, ask).await,
    };
    drop(judging);
    let bytes = frame::encode(&answer).ok_or(Fault::Garbage("answer"))?;
    frame::write(send, &bytes).await?;
    let _ = send.finish();
    Ok(())
}

/// A question under judgement, counted.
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
        passing("the managers did not answer in time")
    };
    let answered = async {
        let answer = answer.recv().await;
        answer.unwrap_or_else(|_| passing("this manager cannot answer now"))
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
