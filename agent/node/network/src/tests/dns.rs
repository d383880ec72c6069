//! Tests of less common DNS queries: AAAA records and TCP.

use super::*;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, QCLASS, QTYPE, Question, TYPE};

/// Resolves a name's IPv6 addresses over TCP.
fn resolve_v6(netns: &Path, name: &str) -> Vec<IpAddr> {
    let mut query = Packet::new_query(78);
    let kind = QTYPE::TYPE(TYPE::AAAA);
    let class = QCLASS::CLASS(CLASS::IN);
    let name = Name::new(name).unwrap();
    query
        .questions
        .push(Question::new(name, kind, class, false));
    let query = query.build_bytes_vec().unwrap();
    let reply = run_in_netns(netns, || {
        let mut stream = TcpStream::connect("127.0.0.11:53")?;
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        // Send the length prefix (RFC 1035, section 4.2.2).
        stream.write_all(&u16::try_from(query.len()).unwrap().to_be_bytes())?;
        stream.write_all(&query)?;
        let mut length = [0; 2];
        stream.read_exact(&mut length)?;
        let mut reply = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut reply)?;
        Ok(reply)
    });
    let reply = reply.unwrap();
    let reply = Packet::parse(&reply).unwrap();
    let answers = reply.answers.iter();
    let addresses = answers.filter_map(|record| match &record.rdata {
        RData::AAAA(aaaa) => Some(IpAddr::from(aaaa.address.to_be_bytes())),
        _ => None,
    });
    addresses.collect()
}

#[test]
#[ignore = "needs root"]
fn resolves_aaaa_records_over_tcp() {
    with_node(|node| {
        node.create_network("six", |spec| {
            spec.enable_ipv6 = Some(true);
            spec.ipam.config = vec![IpamConfig {
                subnet: "fd00:5::/64".into(),
                ..IpamConfig::default()
            }];
        });
        let (one, _) = node.attach("one", "six");
        let (_, two) = node.attach("two", "six");
        let v6 = &one.sandbox.endpoints["six"].global_ipv6_address;
        assert_eq!(resolve_v6(&two, "one"), [ip(v6)]);
        assert_eq!(resolve(&two, "one").1, [address(&one.sandbox, "six")]);
    });
}
