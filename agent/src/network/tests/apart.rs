//! Tests of isolation between networks.

use super::overlay::*;
use super::*;
use skep_control::routes::mac_of;

/// Returns a VXLAN packet (RFC 7348) for the network `inner`, with a UDP datagram for 10.0.3.6,
/// port 9.
fn forged_frame() -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x60, 0xc3];
    packet.extend([10, 0, 3, 9, 10, 0, 3, 6, 0, 9, 0, 9, 0, 8, 0, 0]);
    let macs = [mac_of(ip("10.0.3.6")), mac_of(ip("10.0.3.9"))].concat();
    [&[8, 0, 0, 0, 0, 0x10, 3, 0][..], &macs, &[8, 0], &packet].concat()
}

#[test]
fn containers_cannot_inject_vxlan_frames_or_leave_an_internal_network() {
    two_nodes(1500, |one, two| {
        tells(one, "one", front_and_back(V4));
        tells(two, "two", front_and_back(V4));
        let (_, far) = serves(one, "a", &[("front", "10.0.1.5")]);
        let (_, near) = serves(two, "b", &[("front", "10.0.1.6")]);
        let (_, inner) = serves(two, "d", &[("inner", "10.0.3.6")]);
        let victim = within(&inner, || Ok(UdpSocket::bind("0.0.0.0:9")?)).unwrap();
        let patience = Duration::from_millis(500);
        victim.set_read_timeout(Some(patience)).unwrap();
        let send = |to: &str| {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_broadcast(true)?;
            Ok(socket.send_to(&forged_frame(), (to, 4789))?)
        };
        for (from, to) in [
            (&far, "192.0.2.2"),
            (&near, "192.0.2.2"),
            (&near, "10.0.1.1"),
            (&near, "10.0.1.255"),
        ] {
            within(from, || send(to)).unwrap();
            assert!(victim.recv(&mut [0]).is_err(), "it came by {to}");
        }
        one.run(move |_| send("192.0.2.2").unwrap());
        assert!(victim.recv(&mut [0]).is_ok(), "a node's is believed");

        let _outside = one.run(|_| TcpListener::bind("192.0.2.1:81").unwrap());
        let outside = "192.0.2.1:81".parse().unwrap();
        let leaves = |from: &Path| {
            within(from, || {
                Ok(TcpStream::connect_timeout(&outside, patience * 4)?)
            })
        };
        assert!(leaves(&near).is_ok() && leaves(&inner).is_err());
    });
}
