//! Tests of isolation between networks.

use super::overlay::*;
use super::*;
use skep_control::discovery::mac_for_ip;

/// Returns a VXLAN packet (RFC 7348) for the network `inner`, with a UDP datagram for 10.0.3.6,
/// port 9.
fn forged_frame() -> Vec<u8> {
    let mut packet = vec![0x45, 0, 0, 28, 0, 0, 0, 0, 64, 17, 0x60, 0xc3];
    packet.extend([10, 0, 3, 9, 10, 0, 3, 6, 0, 9, 0, 9, 0, 8, 0, 0]);
    let macs = [mac_for_ip(ip("10.0.3.6")), mac_for_ip(ip("10.0.3.9"))].concat();
    [&[8, 0, 0, 0, 0, 0x10, 3, 0][..], &macs, &[8, 0], &packet].concat()
}

#[test]
#[ignore = "needs root"]
fn containers_cannot_inject_vxlan_frames_or_leave_an_internal_network() {
    two_nodes(1500, |one, two| {
        configure_node(one, "one", front_and_back(V4));
        configure_node(two, "two", front_and_back(V4));
        let (_, far) = start_server(one, "a", &[("front", "10.0.1.5")]);
        let (_, near) = start_server(two, "b", &[("front", "10.0.1.6")]);
        let (_, inner) = start_server(two, "d", &[("inner", "10.0.3.6")]);
        let victim = run_in_netns(&inner, || Ok(UdpSocket::bind("0.0.0.0:9")?)).unwrap();
        let timeout = Duration::from_millis(500);
        victim.set_read_timeout(Some(timeout)).unwrap();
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
            run_in_netns(from, || send(to)).unwrap();
            assert!(victim.recv(&mut [0]).is_err(), "it came by {to}");
        }
        one.run(move |_| send("192.0.2.2").unwrap());
        assert!(
            victim.recv(&mut [0]).is_ok(),
            "a node's VXLAN packet is accepted"
        );

        let _outside = one.run(|_| TcpListener::bind("192.0.2.1:81").unwrap());
        let outside = "192.0.2.1:81".parse().unwrap();
        let leaves = |from: &Path| {
            run_in_netns(from, || {
                Ok(TcpStream::connect_timeout(&outside, timeout * 4)?)
            })
        };
        assert!(leaves(&near).is_ok() && leaves(&inner).is_err());
    });
}
