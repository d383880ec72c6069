//! Tests of which streams carry each lane, observed from a raw connection.

use super::*;
use frame::StreamCode;
use quinn::{Connection, RecvStream};

/// A gossip digest and a gossip update.
const DIGEST: [u8; 2] = [3, 7];
const NEWS: [u8; 2] = [0, 0];

/// Returns a manager, a worker, and a raw connection from the worker that no transport drives.
async fn bare() -> (Node, Node, Connection) {
    let authority = authority();
    let manager = Node::new(&authority, NodeRole::Manager);
    let worker = Node::new(&authority, NodeRole::Worker);
    let connection = worker.raw(&manager).await;
    connection.set_max_concurrent_uni_streams(limits::STREAMS_ONE_WAY.into());
    manager.connected().await;
    (manager, worker, connection)
}

async fn hello(stream: &mut RecvStream) -> Kind {
    within(frame::read_hello(stream)).await.expect("a hello")
}

async fn next(stream: &mut RecvStream) -> Message {
    let bytes = within(frame::read(stream, |length| length)).await;
    Message::read(&bytes.expect("reads").expect("a frame")).expect("a message")
}

/// Returns each bidirectional lane with a sample manager message and worker message.
fn exchanges() -> [(Lane, Message, Message); 2] {
    let digest = || Message::Gossip(DIGEST.into());
    [
        (Lane::Control, reported(1), report(1)),
        (Lane::Sync, digest(), digest()),
    ]
}

#[test]
fn reports_and_digests_are_answered_on_the_same_stream() {
    smol::future::block_on(async {
        let (manager, worker, connection) = bare().await;
        for (lane, answer, said) in exchanges() {
            let (mut send, mut receive) = connection.open_bi().await.expect("opens");
            let kind = Kind::Exchange(lane);
            frame::write_hello(&mut send, 1, kind)
                .await
                .expect("writes");
            assert_eq!(hello(&mut receive).await, kind);
            let bytes = frame::encode(&said).expect("encodes");
            send.write_all(&bytes).await.expect("writes");
            assert_eq!(manager.received().await.1, said);
            manager.transport.send(&worker.contact(), &answer);
            assert_eq!(next(&mut receive).await, answer);
        }
    });
}

#[test]
fn the_first_sender_opens_a_bidirectional_stream_and_reads_replies() {
    smol::future::block_on(async {
        let (manager, worker, connection) = bare().await;
        connection.set_max_concurrent_bi_streams(limits::EXCHANGES.into());
        for (lane, said, answer) in exchanges() {
            manager.transport.send(&worker.contact(), &said);
            let (mut send, mut receive) = within(connection.accept_bi()).await.expect("opens");
            let kind = Kind::Exchange(lane);
            assert_eq!(hello(&mut receive).await, kind);
            frame::write_hello(&mut send, 1, kind)
                .await
                .expect("writes");
            assert_eq!(next(&mut receive).await, said);
            let bytes = frame::encode(&answer).expect("encodes");
            send.write_all(&bytes).await.expect("writes");
            assert_eq!(manager.received().await.1, answer);
        }
    });
}

#[test]
fn gossip_updates_and_consensus_use_unidirectional_streams() {
    smol::future::block_on(async {
        let (manager, worker, connection) = bare().await;
        for (lane, said) in [
            (Lane::Gossip, Message::Gossip(NEWS.into())),
            (Lane::Consensus, Message::Consensus(vec![1])),
        ] {
            manager.transport.send(&worker.contact(), &said);
            let mut receive = within(connection.accept_uni()).await.expect("opens");
            assert_eq!(hello(&mut receive).await, Kind::Messages(lane));
            assert_eq!(next(&mut receive).await, said);
        }
        let (mut send, _receive) = connection.open_bi().await.expect("opens");
        let kind = Kind::Exchange(Lane::Consensus);
        frame::write_hello(&mut send, 1, kind)
            .await
            .expect("writes");
        let why = within(connection.closed()).await.to_string();
        assert!(why.contains("Worker may not open"), "{why}");
    });
}

#[test]
fn lanes_fall_back_to_unidirectional_streams_for_an_older_peer() {
    smol::future::block_on(async {
        let (manager, worker, connection) = bare().await;
        for ((_, said, _), known) in exchanges().into_iter().zip([Lane::Control, Lane::Gossip]) {
            manager.transport.send(&worker.contact(), &said);
            let (mut send, mut receive) = within(connection.accept_bi()).await.expect("opens");
            let code = (StreamCode::UnknownKind as u32).into();
            receive.stop(code).expect("stops");
            send.reset(code).expect("resets");
            let mut receive = within(connection.accept_uni()).await.expect("opens");
            assert_eq!(hello(&mut receive).await, Kind::Messages(known));
            assert_eq!(next(&mut receive).await, said);
        }
    });
}

#[test]
fn assignments_are_sent_when_terminals_use_all_bidirectional_streams() {
    smol::future::block_on(async {
        let (manager, worker, connection) = bare().await;
        let link = manager.link_to(&worker).expect("a link");
        let mut terminals = Vec::new();
        for _ in 0..limits::STREAMS_ANONYMOUS {
            terminals.push(within(link.connection.open_bi()).await.expect("opens"));
        }
        manager.transport.send(&worker.contact(), &reported(1));
        let mut receive = within(connection.accept_uni()).await.expect("opens");
        assert_eq!(hello(&mut receive).await, Kind::Messages(Lane::Control));
        assert_eq!(next(&mut receive).await, reported(1));
    });
}
