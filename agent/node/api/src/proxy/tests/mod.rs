//! Tests request forwarding between stub nodes in one process.

pub(crate) mod stub;
mod unused;

use skep_backend::{Leadership, PeerStream};
use skep_model::WorkerAccess;
use smol::io::{AsyncReadExt as _, AsyncWriteExt as _};
use std::time::{Duration, Instant};
use stub::{Lan, Stub, StubListener, connect, contact, send_raw, send_request};

const PRUNE: &str = "POST /v1.51/skep/v1/nodes/prune";
const NO_LEADER: &str = "The swarm does not have a leader.";

/// Returns a forwarding node and its leader.
fn two_nodes() -> (Lan, Stub, Stub) {
    let lan = Lan::default();
    let one = Stub::new(&lan, "n1", Leadership::Remote(contact("n2")));
    let two = Stub::new(&lan, "n2", Leadership::Local);
    two.serve();
    (lan, one, two)
}

#[test]
#[ignore = "needs root"]
fn the_leaders_response_is_relayed_to_the_client() {
    smol::future::block_on(async {
        let (_, one, two) = two_nodes();
        let socket = one.serve();
        let response = send_request(&socket, PRUNE, "").await;
        assert!(
            response.starts_with("HTTP/1.1 200")
                && response.ends_with("{\"NodesDeleted\":[\"n2\"]}\n"),
            "{response}"
        );
        assert_eq!(two.state().operations, ["NodePrune"]);
        let rejected = send_request(&socket, "POST /services/create", "{\"Name\":\"web\"}").await;
        assert!(
            rejected.starts_with("HTTP/1.1 409") && rejected.contains("refused by its leader"),
            "{rejected}"
        );
        let received = two
            .state()
            .operations
            .pop()
            .expect("the leader received the request");
        assert!(received.contains("web"), "{received}");
        assert_eq!(one.state().operations, Vec::<String>::new());
    });
}

#[test]
#[ignore = "needs root"]
fn a_half_closed_client_gets_the_response() {
    smol::future::block_on(async {
        let (_, one, _two) = two_nodes();
        let mut client = connect(&one.serve()).await;
        let head = format!("{PRUNE} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        client.write_all(head.as_bytes()).await.unwrap();
        client.shutdown(std::net::Shutdown::Write).unwrap();
        let mut response = String::new();
        client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    });
}

#[test]
#[ignore = "needs root"]
fn invalid_json_is_rejected_by_the_leader() {
    smol::future::block_on(async {
        let (_, one, _two) = two_nodes();
        let rejected = send_request(&one.serve(), "POST /services/create", "{").await;
        assert!(
            rejected.starts_with("HTTP/1.1 400") && rejected.contains("invalid JSON"),
            "{rejected}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_request_is_never_forwarded_twice() {
    smol::future::block_on(async {
        let (lan, one, two) = two_nodes();
        // Each node considers the other to be the leader.
        two.state().leader = Some(Leadership::Remote(contact("n1")));
        let rejected = send_request(&one.serve(), PRUNE, "").await;
        assert!(
            rejected.starts_with("HTTP/1.1 503") && rejected.contains(NO_LEADER),
            "{rejected}"
        );
        assert!(two.state().operations.is_empty() && one.state().operations.is_empty());
        drop(lan);
    });
}

#[test]
#[ignore = "needs root"]
fn a_request_waits_for_a_leader_change() {
    smol::future::block_on(async {
        let (lan, one, two) = two_nodes();
        two.state().leader = Some(Leadership::Unknown);
        let socket = one.serve();
        let elected = async {
            smol::Timer::after(Duration::from_millis(300)).await;
            let three = Stub::new(&lan, "n3", Leadership::Local);
            three.serve();
            one.state().leader = Some(Leadership::Remote(contact("n3")));
        };
        let (response, ()) = smol::future::zip(send_request(&socket, PRUNE, ""), elected).await;
        assert!(response.contains("n3"), "{response}");
        assert!(two.state().operations.is_empty());
    });
}

#[test]
#[ignore = "needs root"]
fn a_write_that_a_dead_leader_never_got_goes_to_the_next_one() {
    smol::future::block_on(async {
        let (lan, one, two) = two_nodes();
        lan.lock().unwrap().insert("n2".into(), StubListener::Dead);
        let socket = one.serve();
        let elected = async {
            smol::Timer::after(Duration::from_millis(200)).await;
            two.serve();
        };
        let (response, ()) = smol::future::zip(send_request(&socket, PRUNE, ""), elected).await;
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_write_with_an_unknown_outcome_is_not_retried() {
    smol::future::block_on(async {
        let (lan, one, two) = two_nodes();
        lan.lock()
            .unwrap()
            .insert("n2".into(), StubListener::DropAfterPing);
        let socket = one.serve();
        let lost = send_request(&socket, PRUNE, "").await;
        assert!(
            lost.starts_with("HTTP/1.1 503") && lost.contains("check before you retry"),
            "{lost}"
        );
        // A read is retried on the next leader.
        let elected = async {
            smol::Timer::after(Duration::from_millis(20)).await;
            two.serve();
        };
        let (read, ()) = smol::future::zip(send_request(&socket, "GET /nodes", ""), elected).await;
        assert!(read.contains("This node is not a swarm manager"), "{read}");
    });
}

#[test]
#[ignore = "needs root"]
fn a_leader_without_quorum_does_not_serve_reads() {
    smol::future::block_on(async {
        let (_, one, two) = two_nodes();
        two.state().has_quorum = false;
        let started = Instant::now();
        for socket in [one.serve(), two.serve()] {
            let rejected = send_request(&socket, "GET /services", "").await;
            assert!(
                rejected.starts_with("HTTP/1.1 503") && rejected.contains(NO_LEADER),
                "{rejected}"
            );
        }
        assert!(
            started.elapsed() < Duration::from_secs(20),
            "the wait for a leader is bounded"
        );
        // Node-local routes keep working.
        let client = send_request(&one.serve(), "GET /_ping", "").await;
        assert!(client.starts_with("HTTP/1.1 200"), "{client}");
    });
}

#[test]
#[ignore = "needs root"]
fn peers_may_use_only_the_swarm_routes_that_their_access_allows() {
    smol::future::block_on(async {
        let (lan, _, two) = two_nodes();
        let Some(StubListener::Open(listener)) = lan.lock().unwrap().get("n2").cloned() else {
            panic!("n2 is not listening")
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
            let (mut client, other) = smol::net::unix::UnixStream::pair().unwrap();
            let stream = PeerStream {
                node: "n1".into(),
                stream: Box::new(other),
                is_manager: false,
                keeps_view: false,
                access: if is_limited {
                    WorkerAccess::None
                } else {
                    WorkerAccess::Full
                },
            };
            assert!(listener.send(stream).await.is_ok());
            let head = format!("{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
            client.write_all(head.as_bytes()).await.unwrap();
            let mut response = String::new();
            client.read_to_string(&mut response).await.unwrap();
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status}")),
                "{line}: {response}"
            );
        }
        assert_eq!(two.state().operations, ["NodePrune"]);
    });
}

#[test]
#[ignore = "needs root"]
fn a_task_request_goes_to_the_node_that_the_leader_reports() {
    smol::future::block_on(async {
        let (lan, one, two) = two_nodes();
        let three = Stub::new(&lan, "n3", Leadership::Remote(contact("n2")));
        three.serve();
        three.state().containers.push("web.1".into());
        two.state().locations.insert("web.1".into(), contact("n3"));
        two.state().containers.push("web.2".into());
        one.state().containers.push("own".into());
        let socket = one.serve();
        for name in ["web.1", "web.2", "own"] {
            let killed = send_request(
                &socket,
                &format!("POST /containers/{name}/kill?signal=HUP"),
                "",
            )
            .await;
            assert!(killed.starts_with("HTTP/1.1 204"), "{name}: {killed}");
        }
        assert_eq!(three.state().operations, ["kill web.1 HUP"]);
        assert_eq!(two.state().operations, ["kill web.2 HUP"]);
        assert_eq!(one.state().operations, ["kill own HUP"]);
        let none = send_request(&socket, "POST /containers/none/kill", "").await;
        assert!(
            none.starts_with("HTTP/1.1 404") && none.contains("No such container: none"),
            "{none}"
        );
        lan.lock().unwrap().remove("n3");
        let unreachable = send_request(&socket, "POST /containers/web.1/kill", "").await;
        assert!(
            unreachable.starts_with("HTTP/1.1 503") && unreachable.contains("node n3 is away"),
            "{unreachable}"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn a_request_body_is_streamed_to_the_other_node() {
    smol::future::block_on(async {
        let (_, one, two) = two_nodes();
        two.state().containers.push("web.1".into());
        let socket = one.serve();
        let line = "PUT /containers/web.1/archive?path=%2Ftmp HTTP/1.1\r\nHost: x\r\nConnection: close\r\n";
        let content = vec![3; 5_000_000];
        let mut sized = format!("{line}Content-Length: 5000000\r\n\r\n").into_bytes();
        sized.extend_from_slice(&content);
        let mut chunked = format!("{line}Transfer-Encoding: chunked\r\n\r\n").into_bytes();
        for chunk in content.chunks(70_000) {
            chunked.extend_from_slice(format!("{:x}\r\n", chunk.len()).as_bytes());
            chunked.extend_from_slice(chunk);
            chunked.extend_from_slice(b"\r\n");
        }
        chunked.extend_from_slice(b"0\r\n\r\n");
        for request in [sized, chunked] {
            let put = send_raw(&socket, &request).await;
            assert!(put.starts_with("HTTP/1.1 200"), "{put}");
            assert_eq!(
                two.state().operations.pop().unwrap(),
                "put web.1 /tmp 5000000 15000000"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn an_upgraded_connection_is_relayed_to_the_other_node() {
    smol::future::block_on(async {
        let (_, one, two) = two_nodes();
        two.state().containers.push("web.1".into());
        let socket = one.serve();
        let created = send_request(
            &socket,
            "POST /containers/web.1/exec",
            "{\"Cmd\":[\"cat\"]}",
        )
        .await;
        assert!(
            created.starts_with("HTTP/1.1 201") && created.ends_with("{\"Id\":\"e1\"}\n"),
            "{created}"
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
            let mut echoed = vec![0; word.len()];
            stream.read_exact(&mut echoed).await.unwrap();
            assert_eq!(echoed, word.as_bytes());
        }
        // EOF is forwarded, and the remaining output still arrives.
        stream.close().await.unwrap();
        let mut rest = String::new();
        stream.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "bye");
        let none = send_request(&socket, "GET /exec/e2/json", "").await;
        assert!(none.contains("No such exec instance: e2"), "{none}");
    });
}

mod compat {
    /// The list has the internal routes too, because the nodes and clients of 0.5.0 call them.
    #[test]
    fn released_routes_remain() {
        // The record of a restore and the staging of its data have replaced these. No node calls them.
        let retired = [
            "GET /skep/v1/replicated-volumes/restore",
            "POST /skep/v1/volumes/*/import",
        ];
        let router = crate::router::<super::Stub>();
        skep_compat::names("routes", router.patterns().chain(retired.map(String::from)));
    }
}
