//! Finds running tasks and runs network probes from inside them.
//!
//! A test thread that enters a container's network namespace sees the same routes, rules and DNS
//! names as the container's own programs. This costs about a thousandth of starting a process in
//! the container.

use crate::cluster::Cluster;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};
use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsFd;
use std::process::Command;
use std::time::Duration;

/// Address of the embedded DNS resolver in every container.
const RESOLVER: (Ipv4Addr, u16) = (Ipv4Addr::new(127, 0, 0, 11), 53);
/// DNS timeout, the same as that after which libc retries.
const DNS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of a UDP response, in bytes.
const RESPONSE_BYTES: usize = 4096;

/// A running task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Task {
    /// The number of its node.
    pub node: usize,
    /// The container's name.
    pub name: String,
    /// The container's hostname.
    pub hostname: String,
    /// The PID of the container's main process.
    pub pid: u32,
    /// The task's address on the requested network.
    pub address: Ipv4Addr,
}

/// A DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsResponse {
    /// Whether the name exists.
    pub exists: bool,
    /// Its addresses, sorted.
    pub addresses: Vec<Ipv4Addr>,
    /// The largest TTL of the records.
    pub ttl: Duration,
}

impl Cluster {
    /// Returns the sorted running tasks of a service, with their addresses on `network`. It queries
    /// each node's containers, not the swarm's state.
    ///
    /// # Panics
    /// If a node does not respond.
    pub fn tasks(&self, service: &str, network: &str) -> Vec<Task> {
        let label = format!("label=com.docker.swarm.service.name={service}");
        let format = format!(
            "{{{{.Name}}}} {{{{.Config.Hostname}}}} {{{{.State.Pid}}}} \
             {{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}"
        );
        let on = |node: usize| {
            let ps = self[node].docker(&["ps", "-q", "--filter", &label]);
            let ids = ps.ok().lines();
            let args = ["inspect", "--format", &format];
            let args: Vec<&str> = args.into_iter().chain(ids).collect();
            let is_empty = args.len() == 3;
            // Ignore the exit code, because a container may have gone since it was listed.
            let output = (!is_empty).then(|| self[node].docker(&args).out);
            let output = output.unwrap_or_default();
            let tasks = output.lines().filter_map(|line| Task::parse(node, line));
            tasks.collect::<Vec<_>>()
        };
        let mut tasks: Vec<Task> = self.running().flat_map(on).collect();
        tasks.sort();
        tasks
    }

    /// Waits until exactly `count` tasks of a service have addresses on `network` and the swarm
    /// wants all of them to run. A node that has just returned runs its old tasks until it gets new
    /// assignments.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_for_addresses(&self, service: &str, network: &str, count: usize) -> Vec<Task> {
        crate::until(&format!("{count} tasks of {service} run"), || {
            let tasks = self.tasks(service, network);
            let is_ready = tasks.len() == count && self.are_desired(service, &tasks);
            is_ready.then_some(tasks)
        })
    }

    fn are_desired(&self, service: &str, tasks: &[Task]) -> bool {
        let via = self.running().next().expect("a node runs");
        let args = ["service", "ps", "--no-trunc", "--format"];
        let rest = ["{{.Name}}.{{.ID}}", "--filter", "desired-state=running"];
        let output = self[via].docker(&[&args[..], &rest, &[service]].concat());
        let desired: Vec<&str> = output.out.lines().collect();
        // Without a leader the query fails, so accept the tasks.
        output.code != 0
            || tasks
                .iter()
                .all(|task| desired.contains(&task.name.as_str()))
    }
}

impl Task {
    fn parse(node: usize, line: &str) -> Option<Self> {
        let mut fields = line.split(' ');
        Some(Self {
            node,
            name: fields.next()?.trim_start_matches('/').to_owned(),
            hostname: fields.next()?.to_owned(),
            pid: fields.next()?.parse().ok().filter(|pid| *pid != 0)?,
            address: fields.next()?.parse().ok()?,
        })
    }

    /// Runs `f` on a thread in the task's network namespace.
    ///
    /// # Panics
    /// If the task is gone or `f` panics.
    pub fn in_netns<T: Send>(&self, f: impl FnOnce() -> T + Send) -> T {
        let enter = || {
            let namespace = File::open(format!("/proc/{}/ns/net", self.pid))?;
            let kind = Some(LinkNameSpaceType::Network);
            Ok::<_, io::Error>(move_into_link_name_space(namespace.as_fd(), kind)?)
        };
        let body = || {
            enter().unwrap_or_else(|error| panic!("{} cannot be entered: {error}", self.name));
            f()
        };
        std::thread::scope(|scope| {
            let done = scope.spawn(body).join();
            done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// Returns a command that runs a host program in the task's network namespace.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["-n", "-t", &self.pid.to_string()]).args(args);
        command
    }

    /// Returns a `dnsperf` command that repeats `queries` against the task's resolver.
    ///
    /// # Panics
    /// If the query file cannot be written.
    pub fn dnsperf(&self, cluster: &Cluster, queries: &str, flags: &[&str]) -> Command {
        let file = cluster[self.node].dir().join("questions");
        std::fs::write(&file, queries).expect("a file can be written");
        let resolver = RESOLVER.0.to_string();
        let mut command = self.command(&["dnsperf", "-s", &resolver, "-d"]);
        command.arg(file).args(flags);
        command
    }

    /// Resolves `name` through the task's resolver.
    ///
    /// # Panics
    /// If there is no response.
    pub fn resolve(&self, name: &str) -> DnsResponse {
        self.in_netns(|| resolve(name))
    }
}

/// Resolves `name` through the resolver of the calling thread's network namespace.
///
/// # Panics
/// If there is no response.
pub fn resolve(name: &str) -> DnsResponse {
    try_resolve(name)
        .unwrap_or_else(|error| panic!("{name}: no response from the resolver: {error}"))
}

/// Like `resolve`, for callers that expect a timeout.
///
/// # Errors
/// Fails if no response arrives in time or it cannot be parsed.
pub fn try_resolve(name: &str) -> io::Result<DnsResponse> {
    let invalid = |error: simple_dns::SimpleDnsError| io::Error::other(error.to_string());
    let mut query = Packet::new_query(1);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let kind = QTYPE::TYPE(TYPE::A);
    let class = QCLASS::CLASS(CLASS::IN);
    let qname = Name::new(name).map_err(invalid)?;
    query
        .questions
        .push(Question::new(qname, kind, class, false));
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_read_timeout(Some(DNS_TIMEOUT))?;
    socket.connect(RESOLVER)?;
    socket.send(&query.build_bytes_vec().map_err(invalid)?)?;
    let mut bytes = [0; RESPONSE_BYTES];
    let length = socket.recv(&mut bytes)?;
    let response = Packet::parse(&bytes[..length]).map_err(invalid)?;
    let addresses = response
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::A(a) => Some(Ipv4Addr::from(a.address)),
            _ => None,
        });
    let mut addresses: Vec<Ipv4Addr> = addresses.collect();
    addresses.sort();
    let ttl = response.answers.iter().map(|record| record.ttl).max();
    Ok(DnsResponse {
        exists: response.rcode() == RCODE::NoError,
        addresses,
        ttl: Duration::from_secs(ttl.unwrap_or(0).into()),
    })
}
