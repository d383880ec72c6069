//! Tests of the network module against a real kernel. They need root and fail without it.
//!
//! Each test runs on a thread in its own network namespace, which acts as the node. External
//! clients live in further namespaces. Everything is removed with the threads and the temporary
//! directory, even if a test panics.

mod dns;
mod ingress;
mod isolation;
mod lan;
mod load_balancing;
mod macvlan;
mod overlay;
mod repair;
mod rules;
mod sctp;
mod userspace_overlay;

use crate::Options;
use crate::controller::NetworkController;
use crate::kernel::links::{LinkOp, LinkSnapshot, Links};
use crate::kernel::netns::{NetnsDir, run_in_netns};
use crate::random::random_hex;
use crate::sandbox::etc_contents::HostFiles;
use crate::sandbox::{AttachRequest, LiveContainer, Sandbox};
use rustix::mount::UnmountFlags;
use skep_control::discovery::{Backend, Routes, ServiceNames, ServiceRoute};
use skep_model::{
    Address, EndpointIpamConfig, EndpointSettings, IpamConfig, NetworkSpec, PortBinding,
    PortConfig, WallTime,
};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The timeout for socket operations in tests.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than TCP's first retransmission timeout of one second, which a busy machine may need.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(2500);

/// A test node in its own namespace, which the calling thread has entered.
struct TestNode {
    dir: PathBuf,
    controller: Option<NetworkController>,
}

impl TestNode {
    fn open_controller(dir: &Path) -> NetworkController {
        let options = Options {
            data_dir: dir.join("data"),
            run_dir: dir.join("run"),
            no_vxlan: false,
            is_router: false,
            bip: None,
        };
        let files = HostFiles {
            resolv_conf: dir.join("resolv.conf"),
            resolv_conf_behind_stub: dir.join("absent"),
            hosts: dir.join("absent"),
        };
        NetworkController::open(&options, files, WallTime::default()).unwrap()
    }

    fn controller(&mut self) -> &mut NetworkController {
        self.controller.as_mut().unwrap()
    }

    /// Simulates an agent crash and restart.
    fn restart(&mut self, live: &[LiveContainer]) {
        drop(self.controller.take());
        let mut controller = Self::open_controller(&self.dir);
        controller.adopt(live, BTreeMap::new()).unwrap();
        self.controller = Some(controller);
    }

    fn attach(&mut self, name: &str, network: &str) -> (LiveContainer, PathBuf) {
        self.attach_with(name, network, |_| {})
    }

    fn attach_with(
        &mut self,
        name: &str,
        network: &str,
        change: impl FnOnce(&mut AttachRequest),
    ) -> (LiveContainer, PathBuf) {
        let mut attach = attach_request(name, network);
        change(&mut attach);
        let sandbox = self.controller().attach(attach.clone()).unwrap();
        let netns = sandbox.netns.clone().unwrap();
        (LiveContainer { attach, sandbox }, netns)
    }

    fn create_network(&mut self, name: &str, change: impl FnOnce(&mut NetworkSpec)) -> String {
        let mut spec = NetworkSpec {
            name: name.into(),
            ..NetworkSpec::default()
        };
        change(&mut spec);
        self.controller()
            .create(spec, WallTime::default())
            .unwrap()
            .0
    }

    /// Returns the link names and addresses in the node's namespace. Omits link indexes, which keep
    /// growing.
    fn kernel_state(&self) -> (Vec<String>, Vec<String>) {
        let LinkSnapshot { links, addresses } = Links::open().unwrap().snapshot().unwrap();
        let mut names: Vec<String> = links.into_iter().map(|link| link.name).collect();
        names.sort();
        let mut addresses: Vec<String> = addresses.iter().map(|(_, a)| a.to_string()).collect();
        addresses.sort();
        (names, addresses)
    }

    /// Creates an external host at 192.0.2.2, on a separate link to the node at 192.0.2.1.
    fn external_host(&mut self) -> PathBuf {
        let path = NetnsDir::open(&self.dir.join("street")).unwrap();
        let path = path.create("neighbour").unwrap();
        crate::sandbox::setup::prepare(&path).unwrap();
        let mut links = Links::open().unwrap();
        let bridge = LinkOp::AddBridge {
            name: "wire".into(),
            alias: "test".into(),
            mac: [2, 0, 0, 0, 0, 9],
            mtu: 0,
        };
        let address = |name: &str, address: &str| LinkOp::AddAddress {
            name: name.into(),
            address: crate::cidr::parse(address).unwrap(),
        };
        links
            .apply(&[bridge, address("wire", "192.0.2.1/24")])
            .unwrap();
        let veth = crate::kernel::links::Veth {
            name: "wire0".into(),
            alias: "test".into(),
            bridge: "wire".into(),
            peer_name: "eth0".into(),
            mac: [2, 0, 0, 0, 0, 8],
            mtu: 0,
            is_isolated: false,
        };
        use std::os::fd::AsRawFd;
        let namespace = std::fs::File::open(&path).unwrap();
        links.add_veth(&veth, namespace.as_raw_fd()).unwrap();
        run_in_netns(&path, || {
            Links::open()?.apply(&[
                address("eth0", "192.0.2.2/24"),
                LinkOp::SetUp {
                    name: "eth0".into(),
                },
            ])
        })
        .unwrap();
        links.await_carrier("wire0").unwrap();
        links.await_carrier("wire").unwrap();
        path
    }
}

impl Drop for TestNode {
    fn drop(&mut self) {
        if let Some(controller) = &mut self.controller {
            let containers: Vec<String> = controller.containers().ids();
            containers
                .iter()
                .for_each(|container| controller.detach(container));
            controller.reap(|_| true);
        }
        for netns in ["run/netns", "street/netns"].map(|netns| self.dir.join(netns)) {
            for entry in std::fs::read_dir(&netns).into_iter().flatten().flatten() {
                let _ = rustix::mount::unmount(entry.path(), UnmountFlags::DETACH);
            }
            let _ = rustix::mount::unmount(&netns, UnmountFlags::DETACH);
        }
        let _ = std::fs::remove_dir_all(&self.dir);
    }
}

/// Runs a test on a thread that is alone in a new namespace.
fn with_node(test: impl FnOnce(&mut TestNode) + Send) {
    skep_compat::require_root();
    let run = move || test(&mut enter_new_node());
    let done = std::thread::scope(|scope| scope.spawn(run).join());
    if let Err(panic) = done {
        std::panic::resume_unwind(panic);
    }
}

/// Moves the calling thread, which ends with its test, into a new namespace and sets up a node
/// there.
fn enter_new_node() -> TestNode {
    // All tests share the executor thread, which inherits the namespace of the thread that starts it.
    skep_base::threads::spawn(async {}).detach();
    // SAFETY: this thread was made for the test and ends with it.
    unsafe { rustix::thread::unshare_unsafe(rustix::thread::UnshareFlags::NEWNET) }.unwrap();
    let up = LinkOp::SetUp { name: "lo".into() };
    Links::open().unwrap().apply(&[up]).unwrap();
    let dir = std::env::temp_dir().join(format!("skep-net-{}", random_hex::<6>()));
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    let controller = TestNode::open_controller(&dir);
    let mut node = TestNode {
        dir,
        controller: Some(controller),
    };
    node.controller().adopt(&[], BTreeMap::new()).unwrap();
    node
}

fn attach_request(name: &str, network: &str) -> AttachRequest {
    AttachRequest {
        container: random_hex::<32>(),
        name: name.into(),
        hostname: name.into(),
        mode: network.into(),
        ..AttachRequest::default()
    }
}

fn address(sandbox: &Sandbox, network: &str) -> IpAddr {
    sandbox.endpoints[network].ip_address.parse().unwrap()
}

fn binding(host_ip: &str, host_port: u16) -> Vec<PortBinding> {
    vec![PortBinding {
        host_ip: host_ip.into(),
        host_port: host_port.to_string(),
    }]
}

/// Starts a TCP server in a namespace that replies with `name` and the client's address.
fn serve(netns: &Path, name: &'static str, port: u16) {
    let listener = run_in_netns(netns, || Ok(TcpListener::bind(("0.0.0.0", port))?)).unwrap();
    std::thread::spawn(move || {
        while let Ok((mut stream, from)) = listener.accept() {
            let _ = write!(stream, "{name} {}", from.ip());
        }
    });
}

fn fetch_local(server: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&server, CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    let mut text = String::new();
    stream.read_to_string(&mut text)?;
    Ok(text)
}

fn fetch(netns: &Path, server: (IpAddr, u16)) -> Option<String> {
    run_in_netns(netns, || Ok(fetch_local(server.into()).ok())).unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Resolves a name as a container would, at 127.0.0.11.
fn resolve(netns: &Path, name: &str) -> (u8, Vec<IpAddr>) {
    use simple_dns::rdata::RData;
    use simple_dns::{CLASS, Name, Packet, QCLASS, QTYPE, Question, TYPE};
    let mut query = Packet::new_query(77);
    query.questions.push(Question::new(
        Name::new(name).unwrap(),
        QTYPE::TYPE(TYPE::A),
        QCLASS::CLASS(CLASS::IN),
        false,
    ));
    let query = query.build_bytes_vec().unwrap();
    let bytes = run_in_netns(netns, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(IO_TIMEOUT))?;
        socket.connect("127.0.0.11:53")?;
        socket.send(&query)?;
        let mut bytes = [0; 512];
        let length = socket.recv(&mut bytes)?;
        Ok(bytes[..length].to_vec())
    })
    .unwrap();
    let reply = Packet::parse(&bytes).unwrap();
    let addresses = reply
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::A(a) => Some(IpAddr::from(a.address.to_be_bytes())),
            _ => None,
        });
    (bytes[3] & 0xf, addresses.collect())
}

#[test]
#[ignore = "needs root"]
fn two_containers_communicate_and_detach_leaves_nothing() {
    with_node(|node| {
        let before = node.kernel_state();
        assert!(before.0.contains(&"skep0".to_owned()), "{before:?}");
        let (one, one_ns) = node.attach("one", "bridge");
        let (two, two_ns) = node.attach("two", "");
        assert_eq!(address(&one.sandbox, "bridge"), ip("172.17.0.2"));
        assert_eq!(address(&two.sandbox, "bridge"), ip("172.17.0.3"));
        assert!(!one.sandbox.resolv_conf.contains("127.0.0.1"));
        serve(&one_ns, "one", 80);
        let response = fetch(&two_ns, (address(&one.sandbox, "bridge"), 80));
        assert_eq!(response.as_deref(), Some("one 172.17.0.3"));
        node.controller().detach(&one.attach.container);
        node.controller().detach(&two.attach.container);
        node.controller().reap(|_| true);
        assert_eq!(node.kernel_state(), before);
        assert!(node.controller().netns_dir().list().unwrap().is_empty());
        let (third, _) = node.attach("three", "bridge");
        assert_eq!(
            address(&third.sandbox, "bridge"),
            ip("172.17.0.4"),
            "reused late"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn published_port_preserves_the_client_address() {
    with_node(|node| {
        let external = node.external_host();
        node.create_network("front", |_| {});
        let (web, web_ns) = node.attach_with("web", "bridge", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
            attach
                .ports
                .insert("81/tcp".into(), binding("127.0.0.1", 8001));
        });
        let (_, same_bridge) = node.attach("beside", "bridge");
        let (far, far_ns) = node.attach("far", "front");
        serve(&web_ns, "web", 80);
        serve(&web_ns, "local", 81);
        let node_addr = ip("192.0.2.1");
        assert_eq!(
            fetch(&external, (node_addr, 8000)).as_deref(),
            Some("web 192.0.2.2")
        );
        let own = fetch_local((node_addr, 8000).into()).unwrap();
        assert!(own.starts_with("web "), "from the node itself: {own}");
        assert_eq!(
            fetch_local("127.0.0.1:8000".parse().unwrap()).unwrap(),
            "web 172.17.0.1"
        );
        assert_eq!(
            fetch_local("127.0.0.1:8001".parse().unwrap()).unwrap(),
            "local 172.17.0.1"
        );
        assert_eq!(
            fetch(&external, (node_addr, 8001)),
            None,
            "bound to loopback only"
        );
        assert_eq!(
            fetch(&same_bridge, (node_addr, 8000)).as_deref(),
            Some("web 172.17.0.1")
        );
        assert_eq!(
            fetch(&web_ns, (node_addr, 8000)).as_deref(),
            Some("web 172.17.0.1"),
            "hairpin"
        );
        let from_far = format!("web {}", address(&far.sandbox, "front"));
        assert_eq!(
            fetch(&far_ns, (node_addr, 8000)),
            Some(from_far),
            "from another bridge"
        );
        let direct = (address(&web.sandbox, "bridge"), 80);
        assert_eq!(fetch(&far_ns, direct), None, "bridges are isolated");
        node.controller().detach(&web.attach.container);
        assert_eq!(fetch(&external, (node_addr, 8000)), None);
        assert!(
            TcpListener::bind("0.0.0.0:8000").is_ok(),
            "the port is released"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn port_conflicts_are_reported_and_failed_attaches_roll_back() {
    with_node(|node| {
        let (first, _) = node.attach_with("first", "bridge", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
        });
        let before = node.kernel_state();
        let mut second = attach_request("second", "bridge");
        second.ports.insert("80/tcp".into(), binding("", 8000));
        let refused = node.controller().attach(second).unwrap_err().message;
        assert!(
            refused.starts_with(
                "driver failed programming external connectivity on endpoint second ("
            ) && refused.contains(
                "): Bind for 0.0.0.0:8000 failed: port is already allocated to container"
            ),
            "{refused}"
        );
        assert_eq!(node.kernel_state(), before);
        let _listener = TcpListener::bind("0.0.0.0:8002").unwrap();
        let mut third = attach_request("third", "bridge");
        third.ports.insert("80/tcp".into(), binding("", 8002));
        let refused = node.controller().attach(third).unwrap_err().message;
        let reason = "listen tcp4 0.0.0.0:8002: bind: address already in use";
        assert!(refused.ends_with(reason));
        assert!(refused.contains("in use by process "), "{refused}");
        let routes = service_routes("none", &[&first], 8002);
        node.controller().set_routes(&routes).unwrap();
        let problems = node.controller().problems();
        let what = "port 8002 of service web is not published on this node: the port ";
        assert!(
            problems
                .iter()
                .any(|problem| problem.starts_with(what) && problem.ends_with(reason)),
            "{problems:?}"
        );
        node.controller().set_routes(&routes).unwrap();
        assert_eq!(node.controller().problems(), problems, "reported once");
        node.controller().repair().unwrap();
        assert_eq!(node.controller().problems(), problems, "and not again");
        assert!(node.controller().service_ports().is_empty(), "nor by IPv6");
        assert_eq!(
            node.controller().netns_dir().list().unwrap(),
            [first.attach.container]
        );
        let refused = node
            .controller()
            .attach(attach_request("x", "nowhere"))
            .unwrap_err();
        assert_eq!(refused.message, "network nowhere not found");
    });
}

#[test]
#[ignore = "needs root"]
fn dns_follows_container_and_service_changes() {
    with_node(|node| {
        let id = node.create_network("front", |_| {});
        let (one, one_ns) = node.attach_with("one", "front", |attach| {
            let endpoint = EndpointSettings {
                aliases: vec!["uno".into()],
                ..EndpointSettings::default()
            };
            attach.endpoints.insert("front".into(), endpoint);
            attach.hostname = "first-host".into();
        });
        let (two, two_ns) = node.attach("two", "front");
        assert!(one.sandbox.resolv_conf.contains("nameserver 127.0.0.11"));
        let expected = vec![address(&one.sandbox, "front")];
        let short_id = &one.attach.container[..12];
        for name in ["one", "UNO", "one.front", "first-host", short_id] {
            assert_eq!(resolve(&two_ns, name), (0, expected.clone()), "{name}");
        }
        assert_eq!(
            resolve(&two_ns, "nobody").0,
            2,
            "no resolver of the node's: server failure"
        );
        node.controller()
            .set_routes(&service_routes(&id, &[&one, &two], 0))
            .unwrap();
        for name in ["web", "tasks.web", "w"] {
            assert_eq!(resolve(&one_ns, name).1.len(), 2, "{name}");
        }
        node.controller().rename(&one.attach.container, "eins");
        assert_eq!(resolve(&two_ns, "eins").1, expected);
        node.controller().detach(&one.attach.container);
        assert_eq!(resolve(&two_ns, "eins").0, 2);
    });
}

fn service_routes(network: &str, backends: &[&LiveContainer], port: u32) -> Routes {
    let backends = backends.iter().map(|live| Backend {
        task: "t".into(),
        name: live.attach.name.clone(),
        slot: 1,
        node: "n".into(),
        container: live.attach.container.as_str().into(),
        addresses: live
            .sandbox
            .endpoints
            .values()
            .map(|endpoint| Address {
                network: endpoint.network_id.as_str().into(),
                ip: ip(&endpoint.ip_address),
                prefix_len: endpoint.ip_prefix_len,
            })
            .collect(),
    });
    let published = PortConfig {
        protocol: "tcp".into(),
        target_port: 80,
        published_port: port,
        ..PortConfig::default()
    };
    Routes {
        services: vec![
            ServiceRoute {
                service: "s".into(),
                name: "web".into(),
                is_dnsrr: false,
                ports: (port != 0).then_some(published).into_iter().collect(),
                names: vec![ServiceNames {
                    network: network.into(),
                    names: vec!["web".into(), "w".into()],
                    virtual_ips: Vec::new(),
                }],
                backends: backends.collect(),
                prefers_local: false,
            }
            .into(),
        ],
        ..Routes::default()
    }
}

#[test]
#[ignore = "needs root"]
fn a_services_port_is_balanced_over_live_backends() {
    with_node(|node| {
        let external = node.external_host();
        let id = node.create_network("front", |_| {});
        let (one, one_ns) = node.attach("one", "front");
        let (two, two_ns) = node.attach("two", "front");
        serve(&one_ns, "one", 80);
        serve(&two_ns, "two", 80);
        let node_addr = (ip("192.0.2.1"), 9000);
        let counts = || {
            let mut counts = BTreeMap::new();
            for _ in 0..40 {
                let response = fetch(&external, node_addr).unwrap();
                *counts.entry(response).or_insert(0) += 1;
            }
            counts
        };
        node.controller()
            .set_routes(&service_routes(&id, &[&one, &two], 9000))
            .unwrap();
        let both = counts();
        let (three, _) = node.attach("three", "front");
        let all = service_routes(&id, &[&one, &two, &three], 9000);
        node.controller().set_routes(&all).unwrap();
        node.controller().detach(&three.attach.container);
        assert_eq!(
            counts().len(),
            2,
            "an exited backend is excluded before the routes are updated"
        );
        assert_eq!(
            both.keys().collect::<Vec<_>>(),
            ["one 192.0.2.2", "two 192.0.2.2"]
        );
        node.controller()
            .set_routes(&service_routes(&id, &[&two], 9000))
            .unwrap();
        assert_eq!(counts().keys().collect::<Vec<_>>(), ["two 192.0.2.2"]);
        node.restart(&[one.clone(), two.clone()]);
        assert_eq!(counts().keys().collect::<Vec<_>>(), ["two 192.0.2.2"]);
        assert_eq!(resolve(&one_ns, "web").1, [address(&two.sandbox, "front")]);
        node.restart(std::slice::from_ref(&one));
        assert_eq!(
            fetch(&external, node_addr),
            None,
            "its backend exited during the restart"
        );
        node.controller().set_routes(&Routes::default()).unwrap();
        assert_eq!(fetch(&external, node_addr), None);
    });
}

#[test]
#[ignore = "needs root"]
fn restarted_agent_leaves_correct_state_unchanged() {
    with_node(|node| {
        let external = node.external_host();
        node.create_network("front", |_| {});
        let (web, web_ns) = node.attach_with("web", "front", |attach| {
            attach.ports.insert("80/tcp".into(), binding("", 8000));
        });
        let (gone, _) = node.attach("gone", "front");
        serve(&web_ns, "web", 80);
        let (_, before) = node.kernel_state();
        let links = || Links::open().unwrap().snapshot().unwrap().links;
        let mut expected = links();
        node.restart(std::slice::from_ref(&web));
        let veth = crate::sandbox::endpoint::veth_name(&gone.sandbox.endpoints["front"]);
        expected.retain(|link| link.name != veth);
        assert_eq!(links(), expected, "same links, same indices");
        assert_eq!(node.kernel_state().1, before);
        assert_eq!(
            fetch(&external, (ip("192.0.2.1"), 8000)).as_deref(),
            Some("web 192.0.2.2")
        );
        assert_eq!(resolve(&web_ns, "web").1, [address(&web.sandbox, "front")]);
        assert!(TcpListener::bind("0.0.0.0:8000").is_err(), "held again");
        let (next, _) = node.attach("next", "front");
        assert!(address(&next.sandbox, "front") > address(&web.sandbox, "front"));
        // A deleted bridge is recreated, and its ports are reattached.
        let bridge = crate::store::config::network_config(
            node.controller().catalog().find("front").unwrap(),
        )
        .bridge;
        let remove = LinkOp::Remove { name: bridge };
        Links::open().unwrap().apply(&[remove]).unwrap();
        node.restart(std::slice::from_ref(&web));
        assert_eq!(
            fetch(&external, (ip("192.0.2.1"), 8000)).as_deref(),
            Some("web 192.0.2.2")
        );
    });
}

#[test]
#[ignore = "needs root"]
fn internal_networks_and_disabled_icc_block_traffic() {
    with_node(|node| {
        let external = node.external_host();
        serve(&external, "outside", 80);
        node.create_network("inner", |spec| spec.internal = true);
        node.create_network("quiet", |spec| {
            let icc = crate::store::config::option::ICC.to_owned();
            spec.options.insert(icc, "false".into());
        });
        let (one, one_ns) = node.attach("one", "inner");
        let (_, two_ns) = node.attach("two", "inner");
        let (three, three_ns) = node.attach("three", "quiet");
        let (_, four_ns) = node.attach("four", "quiet");
        serve(&one_ns, "one", 80);
        serve(&three_ns, "three", 80);
        let outside = (ip("192.0.2.2"), 80);
        assert!(fetch(&two_ns, (address(&one.sandbox, "inner"), 80)).is_some());
        assert_eq!(fetch(&one_ns, outside), None, "no way out");
        let through = fetch(&three_ns, outside);
        assert_eq!(through.as_deref(), Some("outside 192.0.2.1"), "masqueraded");
        assert_eq!(
            fetch(&four_ns, (address(&three.sandbox, "quiet"), 80)),
            None
        );
    });
}

#[test]
#[ignore = "needs root"]
fn custom_dns_server_is_queried_from_the_container_namespace() {
    with_node(|node| {
        node.create_network("inner", |spec| spec.internal = true);
        let (server, server_ns) = node.attach("server", "inner");
        let dns_server = address(&server.sandbox, "inner").to_string();
        let (client, client_ns) = node.attach_with("client", "inner", |attach| {
            attach.dns = vec![dns_server];
        });
        let socket = run_in_netns(&server_ns, || Ok(UdpSocket::bind("0.0.0.0:53")?)).unwrap();
        socket.set_read_timeout(Some(IO_TIMEOUT)).unwrap();
        let server_thread = std::thread::spawn(move || {
            let mut bytes = [0; 512];
            let (length, from) = socket.recv_from(&mut bytes).unwrap();
            // Echo the query as a response: the name exists but has no address.
            bytes[2] |= 0x80;
            socket.send_to(&bytes[..length], from).unwrap();
            from.ip()
        });
        assert_eq!(resolve(&client_ns, "example.org"), (0, Vec::new()));
        assert_eq!(
            server_thread.join().unwrap(),
            address(&client.sandbox, "inner")
        );
    });
}

#[test]
#[ignore = "needs root"]
fn running_container_connects_to_and_disconnects_from_networks() {
    with_node(|node| {
        node.create_network("front", |_| {});
        node.create_network("back", |spec| {
            spec.ipam.config = vec![IpamConfig {
                subnet: "10.77.0.0/24".into(),
                ..IpamConfig::default()
            }];
        });
        let (web, web_ns) = node.attach("web", "front");
        let (db, db_ns) = node.attach("db", "back");
        serve(&db_ns, "db", 80);
        let db_address = (address(&db.sandbox, "back"), 80);
        assert_eq!(fetch(&web_ns, db_address), None);
        let settings = EndpointSettings {
            ipam_config: Some(EndpointIpamConfig {
                ipv4_address: "10.77.0.99".into(),
                ..EndpointIpamConfig::default()
            }),
            ..EndpointSettings::default()
        };
        let container = web.attach.container.clone();
        let joined = node
            .controller()
            .connect("back", &container, &settings)
            .unwrap();
        assert_eq!(address(&joined, "back"), ip("10.77.0.99"));
        assert_eq!(fetch(&web_ns, db_address).as_deref(), Some("db 10.77.0.99"));
        assert_eq!(resolve(&web_ns, "db").1, [db_address.0]);
        assert!(
            node.controller()
                .connect("back", &container, &settings)
                .is_err()
        );
        let refused = node.controller().remove("back").unwrap_err().message;
        assert!(
            refused.contains("network back has active endpoints"),
            "{refused}"
        );
        // The default route moves to another network when its own is disconnected.
        node.controller().disconnect("front", &container).unwrap();
        let left = node
            .controller()
            .disconnect("front", &container)
            .unwrap_err();
        assert!(
            left.message
                .contains("is not connected to the network front")
        );
        let external = node.external_host();
        serve(&external, "outside", 80);
        let outside = fetch(&web_ns, (ip("192.0.2.2"), 80));
        assert_eq!(outside.as_deref(), Some("outside 192.0.2.1"));
        node.controller().detach(&container);
        node.controller().detach(&db.attach.container);
        node.controller().remove("back").unwrap();
        node.controller().remove("front").unwrap();
        assert_eq!(
            node.controller().remove("bridge").unwrap_err().message,
            "bridge is a pre-defined network and cannot be removed"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn ipv6_works_when_enabled() {
    with_node(|node| {
        let id = node.create_network("six", |spec| {
            spec.enable_ipv6 = Some(true);
            spec.ipam.config = vec![IpamConfig {
                subnet: "fd00:5::/64".into(),
                ..IpamConfig::default()
            }];
        });
        let bridge = format!("/proc/sys/net/ipv6/conf/br-{}", &id[..12]);
        let accept_ra = std::fs::read_to_string(format!("{bridge}/accept_ra")).unwrap();
        assert_eq!(accept_ra, "0\n", "a container could pass for a router");
        let (one, one_ns) = node.attach("one", "six");
        let (_, two_ns) = node.attach("two", "six");
        let v6 = one.sandbox.endpoints["six"].global_ipv6_address.clone();
        assert_eq!(v6, "fd00:5::2");
        let listener = run_in_netns(&one_ns, || Ok(TcpListener::bind("[::]:80")?)).unwrap();
        std::thread::spawn(move || {
            let mut stream = listener.accept().unwrap().0;
            let _ = stream.write_all(b"six");
        });
        assert_eq!(fetch(&two_ns, (ip(&v6), 80)).as_deref(), Some("six"));
    });
}

#[test]
#[ignore = "needs root"]
fn repair_re_enables_ip_forwarding() {
    with_node(|node| {
        let path = "/proc/sys/net/ipv4/ip_forward";
        std::fs::write(path, "0").unwrap();
        node.controller().repair().unwrap();
        assert_eq!(std::fs::read_to_string(path).unwrap(), "1\n");
    });
}

#[test]
#[ignore = "needs root"]
fn sysctl_is_raised_and_never_lowered() {
    with_node(|_| {
        let path = "net/ipv4/ip_default_ttl";
        for (minimum, expected) in [(10, "64\n"), (70, "70\n"), (64, "70\n")] {
            crate::kernel::sysctl::raise(path, minimum).unwrap();
            let now = std::fs::read_to_string(format!("/proc/sys/{path}"));
            assert_eq!(now.unwrap(), expected);
        }
    });
}

#[test]
#[ignore = "needs root"]
fn host_none_and_container_modes_use_the_right_namespace() {
    with_node(|node| {
        let host = node
            .controller()
            .attach(attach_request("host", "host"))
            .unwrap();
        assert_eq!(host.netns, None);
        assert!(host.endpoints["host"].ip_address.is_empty());
        let (none, none_ns) = node.attach("none", "none");
        let found = run_in_netns(&none_ns, || Links::open()?.snapshot()).unwrap();
        assert!(
            found
                .links
                .iter()
                .all(|link| link.name == "lo" || !link.is_up)
        );
        assert!(none.sandbox.endpoints.contains_key("none"));
        let (web, web_ns) = node.attach("web", "bridge");
        let with = format!("container:{}", web.attach.container);
        let shared = node
            .controller()
            .attach(attach_request("side", &with))
            .unwrap();
        assert_eq!(shared.netns, Some(web_ns));
        let gone = attach_request("lost", "container:feed");
        assert!(node.controller().attach(gone).is_err());
    });
}
