//! Tests of which streams carry each channel, observed from a raw connection.

use super::*;
use crate::channel::codec::StreamCode;
use quinn::{Connection, RecvStream};

/// A gossip digest and a gossip update.
const DIGEST: [u8; 2] = [3, 7];
const UPDATE: [u8; 2] = [0, 0];

/// Returns a manager, a worker, and a raw connection from the worker that no transport drives.
async fn raw_pair() -> (Node, Node, Connection) {
    let ca = new_ca();
    let manager = Node::new(&ca, NodeRole::Manager);
    let worker = Node::new(&ca, NodeRole::Worker);
    let connection = worker.connect_raw(&manager).await;
    connection.set_max_concurrent_uni_streams(crate::limits::UNI_STREAMS_MAX.into());
    manager.connected().await;
    (manager, worker, connection)
}

async fn read_kind(stream: &mut RecvStream) -> StreamKind {
    with_timeout(crate::channel::codec::read_hello(stream))
        .await
        .expect("a hello")
}

async fn next_message(stream: &mut RecvStream) -> Message {
    let bytes = with_timeout(crate::channel::codec::read(stream, |length| length)).await;
    Message::read(&bytes.expect("reads").expect("a frame")).expect("a message")
}

/// Returns each bidirectional channel with a sample manager message and worker message.
fn bi_samples() -> [(Channel, Message, Message); 2] {
    let digest = || Message::Gossip(DIGEST.into());
    [
        (Channel::Control, reported(1), report(1)),
        (Channel::Sync, digest(), digest()),
    ]
}

#[test]
fn reports_and_digests_are_answered_on_the_same_stream() {
    smol::future::block_on(async {
        let (manager, worker, connection) = raw_pair().await;
        for (channel, reply, message) in bi_samples() {
            let (mut send, mut receive) = connection.open_bi().await.expect("opens");
            let kind = StreamKind::Exchange(channel);
            crate::channel::codec::write_hello(&mut send, 1, kind)
                .await
                .expect("writes");
            assert_eq!(read_kind(&mut receive).await, kind);
            let bytes = crate::channel::codec::encode(&message).expect("encodes");
            send.write_all(&bytes).await.expect("writes");
            assert_eq!(manager.received().await.1, message);
            manager.transport.send(&worker.contact(), reply.clone());
            assert_eq!(next_message(&mut receive).await, reply);
        }
    });
}

#[test]
fn the_first_sender_opens_a_bidirectional_stream_and_reads_replies() {
    smol::future::block_on(async {
        let (manager, worker, connection) = raw_pair().await;
        connection.set_max_concurrent_bi_streams(crate::limits::BI_CHANNELS.into());
        for (channel, message, reply) in bi_samples() {
            manager.transport.send(&worker.contact(), message.clone());
            let (mut send, mut receive) =
                with_timeout(connection.accept_bi()).await.expect("opens");
            let kind = StreamKind::Exchange(channel);
            assert_eq!(read_kind(&mut receive).await, kind);
            crate::channel::codec::write_hello(&mut send, 1, kind)
                .await
                .expect("writes");
            assert_eq!(next_message(&mut receive).await, message);
            let bytes = crate::channel::codec::encode(&reply).expect("encodes");
            send.write_all(&bytes).await.expect("writes");
            assert_eq!(manager.received().await.1, reply);
        }
    });
}

#[test]
fn gossip_updates_and_consensus_use_unidirectional_streams() {
    smol::future::block_on(async {
        let (manager, worker, connection) = raw_pair().await;
        for (channel, message) in [
            (Channel::Gossip, Message::Gossip(UPDATE.into())),
            (Channel::Consensus, Message::Consensus(vec![1])),
        ] {
            manager.transport.send(&worker.contact(), message.clone());
            let mut receive = with_timeout(connection.accept_uni()).await.expect("opens");
            assert_eq!(read_kind(&mut receive).await, StreamKind::Messages(channel));
            assert_eq!(next_message(&mut receive).await, message);
        }
        let (mut send, _receive) = connection.open_bi().await.expect("opens");
        let kind = StreamKind::Exchange(Channel::Consensus);
        crate::channel::codec::write_hello(&mut send, 1, kind)
            .await
            .expect("writes");
        let reason = with_timeout(connection.closed()).await.to_string();
        assert!(reason.contains("Worker may not open"), "{reason}");
    });
}

#[test]
fn lanes_fall_back_to_unidirectional_streams_if_the_peer_refuses() {
    smol::future::block_on(async {
        let (manager, worker, connection) = raw_pair().await;
        for ((_, message, _), fallback) in bi_samples()
            .into_iter()
            .zip([Channel::Control, Channel::Gossip])
        {
            manager.transport.send(&worker.contact(), message.clone());
            let (mut send, mut receive) =
                with_timeout(connection.accept_bi()).await.expect("opens");
            let code = (StreamCode::UnknownKind as u32).into();
            receive.stop(code).expect("stops");
            send.reset(code).expect("resets");
            let mut receive = with_timeout(connection.accept_uni()).await.expect("opens");
            assert_eq!(
                read_kind(&mut receive).await,
                StreamKind::Messages(fallback)
            );
            assert_eq!(next_message(&mut receive).await, message);
        }
    });
}

#[test]
fn assignments_are_sent_when_terminals_use_all_bidirectional_streams() {
    smol::future::block_on(async {
        let (manager, worker, connection) = raw_pair().await;
        let link = manager.link_to(&worker).expect("a link");
        let mut terminals = Vec::new();
        for _ in 0..crate::limits::STREAMS_ANONYMOUS {
            terminals.push(
                with_timeout(link.connection.open_bi())
                    .await
                    .expect("opens"),
            );
        }
        manager.transport.send(&worker.contact(), reported(1));
        let mut receive = with_timeout(connection.accept_uni()).await.expect("opens");
        assert_eq!(
            read_kind(&mut receive).await,
            StreamKind::Messages(Channel::Control)
        );
        assert_eq!(next_message(&mut receive).await, reported(1));
    });
}

#[test]
fn an_mtu_check_keeps_the_connection_and_delivers_nothing() {
    smol::future::block_on(async {
        let (_, manager, worker) = connected_pair([NodeRole::Manager, NodeRole::Worker]).await;
        let link = worker.link_to(&manager).expect("connected");
        for number in 1..=3 {
            crate::peer::mtu_check::run(&link).await.expect("arrives");
            worker.transport.send(&manager.contact(), report(number));
            assert_eq!(manager.received().await.1, report(number));
        }
        assert_eq!(link.connection.close_reason(), None);
    });
}
