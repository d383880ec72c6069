//! Dials the known addresses and those that the LAN names, all at once, and chooses a manager.

use crate::dial::{self, Link, SILENT};
use crate::lan::Lan;
use crate::{KeyFile, spawn, with_port};
use serde::{Deserialize, Serialize};
use skep_base::backoff::Backoff;
use skep_base::clock::with_timeout;
use smol::Timer;
use smol::channel::{Sender, bounded};
use smol::future::or;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The last manager is dialled this much earlier, so that the usual command costs one handshake.
const HEAD_START: Duration = Duration::from_millis(100);
/// How long a better manager may take after the first has answered.
const GRACE: Duration = Duration::from_millis(600);
/// The first and the longest pause between two rounds. Wi-Fi does not repeat lost multicasts.
const ROUND_MIN: Duration = Duration::from_millis(150);
const ROUND_MAX: Duration = Duration::from_secs(1);
const DIAL_TIMEOUT: Duration = Duration::from_secs(4);
/// Addresses in one search, and ports of one host among them.
const CANDIDATES_MAX: usize = 128;
const PORTS_MAX: usize = 4;
/// Addresses that an error lists.
const LISTED_MAX: usize = 12;

/// What a client has learned about its swarm. It is empty before the first contact.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Memory {
    swarm: String,
    /// The node that served last. It is preferred, because containers and images are each node's.
    manager: String,
    /// That node's comes first.
    addresses: Vec<SocketAddr>,
    trust_root: Option<String>,
}

impl Memory {
    pub(crate) fn of(link: &Link) -> Self {
        let own = link.connection.remote_address();
        let mut addresses = vec![own];
        addresses.extend(link.greeting.managers.iter().filter(|it| **it != own));
        Self {
            swarm: link.certificate.cluster.to_string(),
            manager: link.certificate.node.to_string(),
            addresses,
            trust_root: Some(link.trust_root.clone()),
        }
    }

    /// Keeps only the addresses, at which a new card is likely to answer.
    pub(crate) fn forget_swarm(&mut self) {
        *self = Self {
            addresses: std::mem::take(&mut self.addresses),
            ..Self::default()
        };
    }

    /// A manager with a leader comes first, also if it refuses: it knows of the latest revocation.
    fn rank(&self, link: &Link) -> [bool; 3] {
        let is_last = link.certificate.node.as_str() == self.manager;
        [
            link.greeting.has_leader,
            link.greeting.refusal.is_none(),
            is_last,
        ]
    }
}

enum Step {
    Round,
    Found(SocketAddr),
    Dialled(SocketAddr, io::Result<Box<Link>>),
}

struct Candidate {
    addr: SocketAddr,
    outcome: String,
    /// When it may be dialled again. `None` while it is being dialled or is connected.
    due: Option<Instant>,
}

struct Search<'a> {
    config: quinn::ClientConfig,
    memory: &'a Memory,
    trust_root: &'a str,
    steps: Sender<Step>,
    candidates: Vec<Candidate>,
    links: Vec<Link>,
    has_asked: bool,
}

/// Returns a link to a manager that admits the key. Waits at most `patience` for the first answer.
pub(crate) async fn find(key: &KeyFile, memory: &Memory, patience: Duration) -> io::Result<Link> {
    let (steps, next_step) = bounded(CANDIDATES_MAX);
    let mut search = Search {
        config: dial::config(key)?,
        memory,
        trust_root: memory.trust_root.as_ref().unwrap_or(&key.trust_root),
        steps,
        candidates: Vec::new(),
        links: Vec::new(),
        has_asked: false,
    };
    let lan = Lan::open();
    let mut deadline = Instant::now() + patience;
    let mut round = Instant::now();
    let mut backoff = Backoff::new(ROUND_MIN, ROUND_MAX);
    if let Some(last) = memory.addresses.first() {
        search.add(*last);
        round += HEAD_START;
    }
    while Instant::now() < deadline && !search.links.iter().any(|it| memory.rank(it) == [true; 3]) {
        search.dial_due();
        let timer = async {
            Timer::at(round.min(deadline)).await;
            Step::Round
        };
        let queued = async { next_step.recv().await.unwrap_or(Step::Round) };
        match or(queued, or(timer, async { Step::Found(lan.next().await) })).await {
            Step::Round => {
                let pause = backoff.next_pause();
                if pause == ROUND_MIN {
                    search.add_known(key)?;
                }
                search.has_asked |= lan.ask();
                round = Instant::now() + pause;
            }
            Step::Found(addr) => search.add(addr),
            Step::Dialled(addr, Err(error)) => search.fail(addr, error.to_string()),
            Step::Dialled(addr, Ok(link)) => {
                if search.accept(addr, *link) && search.links.len() == 1 {
                    deadline = Instant::now() + GRACE;
                }
            }
        }
    }
    search.choose().map_err(io::Error::other)
}

impl Search<'_> {
    fn add(&mut self, addr: SocketAddr) {
        let of_host = || {
            self.candidates
                .iter()
                .filter(|it| it.addr.ip() == addr.ip())
        };
        let has_room = self.candidates.len() < CANDIDATES_MAX && of_host().count() < PORTS_MAX;
        if has_room && of_host().all(|it| it.addr != addr) {
            let outcome = SILENT.to_owned();
            let due = Some(Instant::now());
            self.candidates.push(Candidate { addr, outcome, due });
        }
    }

    fn add_known(&mut self, key: &KeyFile) -> io::Result<()> {
        self.memory.addresses.iter().for_each(|it| self.add(*it));
        for address in key
            .addresses
            .iter()
            .take(CANDIDATES_MAX)
            .filter_map(|it| with_port(it))
        {
            let steps = self.steps.clone();
            // A slow name server must not hold up the search.
            std::thread::Builder::new().spawn(move || {
                for addr in skep_base::resolver::resolve_address(&address).unwrap_or_default() {
                    let _ = steps.try_send(Step::Found(addr));
                }
            })?;
        }
        Ok(())
    }

    fn dial_due(&mut self) {
        for candidate in &mut self.candidates {
            if candidate
                .due
                .take_if(|due| *due <= Instant::now())
                .is_none()
            {
                continue;
            }
            let config = self.config.clone();
            let root = self.trust_root.to_owned();
            let addr = candidate.addr;
            let steps = self.steps.clone();
            spawn(async move {
                let link = with_timeout(DIAL_TIMEOUT, dial::dial(config, &root, addr)).await;
                let link = link.unwrap_or_else(|| Err(io::Error::other(SILENT)));
                let _ = steps.send(Step::Dialled(addr, link.map(Box::new))).await;
            });
        }
    }

    fn fail(&mut self, addr: SocketAddr, outcome: String) {
        if let Some(it) = self.candidates.iter_mut().find(|it| it.addr == addr) {
            it.outcome = outcome;
            it.due = Some(Instant::now() + ROUND_MAX);
        }
    }

    /// Keeps a link, unless it leads to another swarm than the one that this client knows.
    fn accept(&mut self, addr: SocketAddr, link: Link) -> bool {
        let is_ours = ["", link.certificate.cluster.as_str()].contains(&self.memory.swarm.as_str());
        let other = "another swarm that was founded with this fleet's keys; if it replaces the \
                     former one, run `skep backup restore FILE`, or `skep access import` again";
        // A key that is being registered may be known a moment later.
        if link.greeting.refusal.is_some()
            && let Some(it) = self.candidates.iter_mut().find(|it| it.addr == addr)
        {
            it.due = Some(Instant::now() + ROUND_MIN);
        }
        if is_ours {
            self.links.push(link)
        } else {
            self.fail(addr, other.to_owned())
        }
        is_ours
    }

    fn choose(mut self) -> Result<Link, String> {
        let mut swarms = BTreeMap::new();
        for Link {
            connection,
            certificate,
            greeting,
            ..
        } in &self.links
        {
            let id = certificate.cluster.to_string();
            let addr = connection.remote_address();
            let what = match greeting.refusal {
                None => format!("{} node(s), manager {}", greeting.nodes, greeting.hostname),
                Some(_) => "refuses this key".to_owned(),
            };
            swarms.insert(id.clone(), format!("\n  swarm {id}: {what} at {addr}"));
        }
        if swarms.len() > 1 {
            return Err(format!(
                "{} separate swarms answer for this fleet:{}\nA founder's card was started again \
                 while it could not hear the fleet. Switch off the boards of the swarm that you do \
                 not want, and give them new member cards.",
                swarms.len(),
                swarms.into_values().collect::<String>()
            ));
        }
        let best = self
            .links
            .drain(..)
            .rev()
            .max_by_key(|it| self.memory.rank(it));
        let link = best.ok_or_else(|| self.nothing_found())?;
        link.greeting.refusal.clone().map_or(Ok(link), Err)
    }

    fn nothing_found(&self) -> String {
        let mut text = "no manager of this fleet answers".to_owned();
        for it in self.candidates.iter().take(LISTED_MAX) {
            text += &format!("\n  {}: {}", it.addr, it.outcome);
        }
        text + if self.has_asked {
            "\nCheck that the boards are on, and on this computer's network. From another \
                 network, give `skep fleet status` or `skep access import` a manager's --address."
        } else {
            "\nThis computer cannot send to any local network: connect it, and allow this \
                 program to use the network."
        }
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Memory>("access-memory");
    }
}
