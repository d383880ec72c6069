//! Tests of published SCTP ports. They use hand-built packets, because a kernel that forwards SCTP
//! need not support SCTP sockets.

use super::*;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto};

/// SCTP chunk types.
const INIT: u8 = 1;
const INIT_ACK: u8 = 2;

/// Opens a raw socket that receives every SCTP packet in the namespace, including the IP header.
fn raw_socket(netns: &Path) -> UdpSocket {
    run_in_netns(netns, || {
        let kind = SocketType::RAW;
        let protocol = Some(ipproto::SCTP);
        let raw =
            rustix::net::socket_with(AddressFamily::INET, kind, SocketFlags::CLOEXEC, protocol)
                .unwrap();
        let socket = UdpSocket::from(raw);
        socket.set_read_timeout(Some(Duration::from_millis(500)))?;
        Ok(socket)
    })
    .unwrap()
}

/// Builds an INIT or INIT ACK packet.
fn packet(from: u16, to: u16, tag: u32, chunk: u8) -> Vec<u8> {
    let mut packet = [from.to_be_bytes(), to.to_be_bytes()].concat();
    packet.extend(tag.to_be_bytes());
    packet.extend([0; 4]);
    packet.extend([chunk, 0, 0, 20]);
    for word in [0x0102_0304_u32, 65535, 0x0001_0001, 1] {
        packet.extend(word.to_be_bytes());
    }
    let sum = crc32c::crc32c(&packet).to_le_bytes();
    packet[8..12].copy_from_slice(&sum);
    packet
}

/// Returns the ports and chunk type of the next packet.
fn recv_packet(socket: &UdpSocket) -> Option<(u16, u16, u8)> {
    let mut bytes = [0; 128];
    let length = socket.recv(&mut bytes).ok()?;
    let header = usize::from(bytes[0] & 0xf) * 4;
    let packet = bytes.get(header..length)?;
    let port = |at: usize| u16::from_be_bytes([packet[at], packet[at + 1]]);
    Some((port(0), port(2), packet[12]))
}

#[test]
#[ignore = "needs root"]
fn sctp_ports_are_forwarded_in_both_directions_and_balanced() {
    with_node(|node| {
        let external = node.external_host();
        let id = node.create_network("front", |_| {});
        let (one, one_ns) = node.attach_with("one", "front", |attach| {
            attach.ports.insert("80/sctp".into(), binding("", 8000));
        });
        let (two, two_ns) = node.attach("two", "front");
        let client = raw_socket(&external);
        let server = raw_socket(&one_ns);
        let other = raw_socket(&two_ns);
        let send = |from: u16, to: u16| {
            let init = packet(from, to, 0, INIT);
            client.send_to(&init, "192.0.2.1:0").unwrap();
        };
        send(4000, 8000);
        assert_eq!(recv_packet(&server), Some((4000, 80, INIT)));
        let reply = packet(80, 4000, 0x0102_0304, INIT_ACK);
        server.send_to(&reply, "192.0.2.2:0").unwrap();
        assert_eq!(recv_packet(&client), Some((8000, 4000, INIT_ACK)));
        let mut routes = service_routes(&id, &[&one, &two], 9000);
        let service = std::sync::Arc::make_mut(&mut routes.services[0]);
        service.ports[0].protocol = "sctp".into();
        node.controller().set_routes(&routes).unwrap();
        (5000..5040).for_each(|from| send(from, 9000));
        let count = |socket: &UdpSocket| std::iter::from_fn(|| recv_packet(socket)).count();
        let counts = [count(&server), count(&other)];
        assert_eq!(counts.iter().sum::<usize>(), 40);
        assert!(counts.iter().all(|count| *count > 5), "{counts:?}");
    });
}
