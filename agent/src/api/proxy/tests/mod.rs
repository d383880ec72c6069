//! Tests request forwarding between stub nodes in one process.

mod stub;

use crate::backend::{Leadership, PeerStream};
use skep_control::model::WorkerAccess;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use std::time::{Duration, Instant};
use stub::{Door, Street, Stub, ask, connect, contact, say};

const PRUNE: &str = "POST /v1.51/skep/v1/nodes/prune";
const NO_LEADER: &str = "The swarm does not have a leader.";

/// Returns a forwarding node and its leader.
fn two() -> (Street, Stub, Stub) {
    let street = Street::default();
    let one = Stub::new(&street, "n1", Leadership::At(contact("n2")));
    let two = Stub::new(&street, "n2", Leadership::Here);
    two.serve();
    (street, one, two)
}

#[test]
fn the_leaders_response_is_relayed_to_the_client() {
    smol::future::block_on(async {
        let (_, one, two) = two();
        let socket = one.serve();
        let done = ask(&socket, PRUNE, "").await;
        assert!(
            done.starts_with("HTTP/1.1 200") && done.ends_with("{\"NodesDeleted\":[\"n2\"]}\n"),
            "{done}"
        );
        assert_eq!(two.said().done, ["NodePrune"]);
        let refused = ask(&socket, "POST /services/create", "{\"Name\":\"web\"}").await;
        assert!(
            refused.starts_with("HTTP/1.1 409") && refused.contains("refused by its leader"),
            "{refused}"
        );
        let heard = two.said().done.pop().expect("it was asked");
        assert!(heard.contains("web"), "{heard}");
        assert_eq!(one.said().done, Vec::<String>::new());
    });
}

#[test]
fn a_half_closed_client_gets_the_response() {
    smol::future::block_on(async {
        let (_, one, _two) = two();
        let mut client = connect(&one.serve()).await;
        let head = format!("{PRUNE} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut told = String::new();
        client.read_to_string(&mut told).await.unwrap();
        assert!(told.starts_with("HTTP/1.1 200"), "{told}");
    });
}

#[test]
fn invalid_json_is_rejected_by_the_leader() {
    smol::future::block_on(async {
        let (_, one, _two) = two();
        let refused = ask(&one.serve(), "POST /services/create", "{").await;
        assert!(
            refused.starts_with("HTTP/1.1 400") && refused.contains("invalid JSON"),
            "{refused}"
        );
    });
}

#[test]
fn a_request_is_never_forwarded_twice() {
    smol::future::block_on(async {
        let (street, one, two) = two();
        // Each node considers the other to be the leader.
        two.said().leader = Some(Leadership::At(contact("n1")));
        let refused = ask(&one.serve(), PRUNE, "").await;
        assert!(
            refused.starts_with("HTTP/1.1 503") && refused.contains(NO_LEADER),
            "{refused}"
        );
        assert!(two.said().done.is_empty() && one.said().done.is_empty());
        drop(street);
    });
}

#[test]
fn a_request_waits_for_a_leader_change() {
    smol::future::block_on(async {
        let (street, one, two) = two();
        two.said().leader = Some(Leadership::Unknown);
        let socket = one.serve();
        let elected = async {
            smol::Timer::after(Duration::from_millis(300)).await;
            let three = Stub::new(&street, "n3", Leadership::Here);
            three.serve();
            one.said().leader = Some(Leadership::At(contact("n3")));
        };
        let (done, ()) = smol::future::zip(ask(&socket, PRUNE, ""), elected).await;
        assert!(done.contains("n3"), "{done}");
        assert!(two.said().done.is_empty());
    });
}

#[test]
fn a_write_that_a_dead_leader_never_got_goes_to_the_next_one() {
    smol::future::block_on(async {
        let (street, one, two) = two();
        street.lock().unwrap().insert("n2".into(), Door::Dead);
        let socket = one.serve();
        let elected = async {
            smol::Timer::after(Duration::from_millis(200)).await;
            two.serve();
        };
        let (answer, ()) = smol::future::zip(ask(&socket, PRUNE, ""), elected).await;
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    });
}

#[test]
fn a_write_with_an_unknown_outcome_is_not_retried() {
    smol::future::block_on(async {
        let (street, one, two) = two();
        street.lock().unwrap().insert("n2".into(), Door::Cut);
        let socket = one.serve();
        let lost = ask(&socket, PRUNE, "").await;
        assert!(
            lost.starts_with("HTTP/1.1 503") && lost.contains("look before you ask again"),
            "{lost}"
        );
        // A read is retried on the next leader.
        let elected = async {
            smol::Timer::after(Duration::from_millis(20)).await;
            two.serve();
        };
        let (read, ()) = smol::future::zip(ask(&socket, "GET /nodes", ""), elected).await;
        assert!(read.contains("This node is not a swarm manager"), "{read}");
    });
}

#[test]
fn a_leader_without_quorum_does_not_serve_reads() {
    smol::future::block_on(async {
        let (_, one, two) = two();
        two.said().has_quorum = false;
        let began = Instant::now();
        for socket in [one.serve(), two.serve()] {
            let refused = ask(&socket, "GET /services", "").await;
            assert!(
                refused.starts_with("HTTP/1.1 503") && refused.contains(NO_LEADER),
                "{refused}"
            );
        }
        assert!(
            began.elapsed() < Duration::from_secs(20),
            "nobody waits for ever"
        );
        // Node-local routes keep working.
        let own = ask(&one.serve(), "GET /_ping", "").await;
        assert!(own.starts_with("HTTP/1.1 200"), "{own}");
    });
}

#[test]
fn peers_may_use_only_the_swarm_routes_that_their_access_allows() {
    smol::future::block_on(async {
        let (street, _, two) = two();
        let Some(Door::Open(door)) = street.lock().unwrap().get("n2").cloned() else {
            panic!("it serves")
        };
        for (line, status, is_limited) in [
            ("POST /containers/create", "403", false),
            ("DELETE /containers/web.1", "403", false),
            ("POST /swarm/leave?force=1", "403", false),
            // Requests from a worker with access `none`.
            ("POST /skep/v1/nodes/prune", "403", true),
            ("GET /v1.51/swarm", "403", true),
            ("POST /containers/web.1/exec", "403", true),
            ("POST /skep/v1/nodes/prune", "200", false),
        ] {
            let (mut own, other) = smol::net::unix::UnixStream::pair().unwrap();
            let stream = PeerStream {
                node: "n1".into(),
                stream: Box::new(other),
                access: if is_limited {
                    WorkerAccess::None
                } else {
                    WorkerAccess::Full
                },
            };
            assert!(door.send(stream).await.is_ok());
            let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            own.write_all(head.as_bytes()).await.unwrap();
            let mut told = String::new();
            own.read_to_string(&mut told).await.unwrap();
            assert!(
                told.starts_with(&format!("HTTP/1.1 {status}")),
                "{line}: {told}"
            );
        }
        assert_eq!(two.said().done, ["NodePrune"]);
    });
}

#[test]
fn a_task_request_goes_to_the_node_that_the_leader_reports() {
    smol::future::block_on(async {
        let (street, one, two) = two();
        let three = Stub::new(&street, "n3", Leadership::At(contact("n2")));
        three.serve();
        three.said().containers.push("web.1".into());
        two.said().places.insert("web.1".into(), contact("n3"));
        two.said().containers.push("web.2".into());
        one.said().containers.push("own".into());
        let socket = one.serve();
        for name in ["web.1", "web.2", "own"] {
            let killed = ask(
                &socket,
                &format!("POST /containers/{name}/kill?signal=HUP"),
                "",
            )
            .await;
            assert!(killed.starts_with("HTTP/1.1 204"), "{name}: {killed}");
        }
        assert_eq!(three.said().done, ["kill web.1 HUP"]);
        assert_eq!(two.said().done, ["kill web.2 HUP"]);
        assert_eq!(one.said().done, ["kill own HUP"]);
        let none = ask(&socket, "POST /containers/none/kill", "").await;
        assert!(
            none.starts_with("HTTP/1.1 404") && none.contains("No such container: none"),
            "{none}"
        );
        street.lock().unwrap().remove("n3");
        let away = ask(&socket, "POST /containers/web.1/kill", "").await;
        assert!(
            away.starts_with("HTTP/1.1 503") && away.contains("node n3 is away"),
            "{away}"
        );
    });
}

#[test]
fn a_request_body_is_streamed_to_the_other_node() {
    smol::future::block_on(async {
        let (_, one, two) = two();
        two.said().containers.push("web.1".into());
        let socket = one.serve();
        let line = "PUT /containers/web.1/archive?path=%2Ftmp HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
        let content = vec![3; 5_000_000];
        let mut known = format!("{line}Content-Length: 5000000\r\n\r\n").into_bytes();
        known.extend_from_slice(&content);
        let mut chunked = format!("{line}Transfer-Encoding: chunked\r\n\r\n").into_bytes();
        for part in content.chunks(70_000) {
            chunked.extend_from_slice(format!("{:x}\r\n", part.len()).as_bytes());
            chunked.extend_from_slice(part);
            chunked.extend_from_slice(b"\r\n");
        }
        chunked.extend_from_slice(b"0\r\n\r\n");
        for request in [known, chunked] {
            let put = say(&socket, &request).await;
            assert!(put.starts_with("HTTP/1.1 200"), "{put}");
            assert_eq!(
                two.said().done.pop().unwrap(),
                "put web.1 /tmp 5000000 15000000"
            );
        }
    });
}

#[test]
fn an_upgraded_connection_is_relayed_to_the_other_node() {
    smol::future::block_on(async {
        let (_, one, two) = two();
        two.said().containers.push("web.1".into());
        let socket = one.serve();
        let made = ask(
            &socket,
            "POST /containers/web.1/exec",
            "{\"Cmd\":[\"cat\"]}",
        )
        .await;
        assert!(
            made.starts_with("HTTP/1.1 201") && made.ends_with("{\"Id\":\"e1\"}\n"),
            "{made}"
        );
        let mut stream = connect(&socket).await;
        stream
            .write_all(
                b"POST /exec/e1/start HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
                  Content-Type: application/json\r\nContent-Length: 12\r\n\r\n{\"Tty\":true}",
            )
            .await
            .unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).await.unwrap();
            head.push(byte[0]);
        }
        let head = String::from_utf8(head).unwrap();
        assert!(
            head.starts_with("HTTP/1.1 101") && head.contains("upgrade: tcp"),
            "{head}"
        );
        for word in ["hello", "again"] {
            stream.write_all(word.as_bytes()).await.unwrap();
            let mut back = vec![0; word.len()];
            stream.read_exact(&mut back).await.unwrap();
            assert_eq!(back, word.as_bytes());
        }
        // EOF is forwarded, and the remaining output still arrives.
        stream.close().await.unwrap();
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "bye");
        let none = ask(&socket, "GET /exec/e2/json", "").await;
        assert!(none.contains("No such exec instance: e2"), "{none}");
    });
}

mod compat {
    #[test]
    fn released_routes_remain() {
        skep_compat::names("routes", crate::api::router::<super::Stub>().patterns());
    }
}
