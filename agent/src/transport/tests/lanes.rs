//! Which streams messages go on, as the other end of a bare connection sees it.

use super::*;
use frame::StreamCode;
use quinn::{Connection, RecvStream};

/// A digest of gossip's, and news.
const DIGEST: [u8; 2] = [3, 7];
const NEWS: [u8; 2] = [0, 0];

/// A manager, and a connection of a worker's on which nothing happens by itself.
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

/// Something of each lane that goes both ways: a manager's, and a worker's.
fn exchanges() -> [(Lane, Message, Message); 2] {
    let digest = || Message::Gossip(DIGEST.into());
    [
        (Lane::Control, reported(1), report(1)),
        (Lane::Sync, digest(), digest()),
    ]
}

#[test]
fn reports_and_digests_are_answered_on_the_stream_that_they_came_on() {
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
fn who_speaks_first_opens_a_stream_both_ways_and_hears_the_answer() {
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
fn news_and_consensus_go_one_way() {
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
fn an_older_program_is_told_everything_one_way() {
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
fn terminals_that_take_every_stream_hold_up_no_assignment() {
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
