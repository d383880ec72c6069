//! Puts floating addresses and mDNS names on the LAN, as the election in `control` decides.
//!
//! Invariants: sockets are open only for a duty. A duty that fails is reported, so that another node
//! takes it. Calls may wait for the kernel's network lock, so the caller needs a thread of its own.

mod address;
#[cfg(any(test, feature = "fuzz"))]
pub(crate) mod fuzz;
mod name;
mod neighbour;
mod uplinks;

use crate::kernel::links::Links;
use address::Address;
use name::{Answers, Name};
use skep_base::datagram::{self, Arrival};
use skep_base::error::Result;
use skep_base::mdns;
use skep_control::floating::{Duty, Link, Plan, Sighting, Station, Survey, Target};
use smol::future::{or, poll_fn};
use smol::{Async, Timer};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};
use uplinks::Uplink;

/// Interval between looks at the interfaces.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
/// How long a node is no candidate after a failed duty.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);
/// The pause after a sighting, so that a flood of them does not load the engine.
const SIGHTING_PAUSE: Duration = Duration::from_millis(20);

/// Performs this node's duties.
pub struct Responder {
    links: Links,
    uplinks: Vec<Uplink>,
    scan_at: Instant,
    quiet_until: Instant,
    inherited: Vec<IpAddr>,
    addresses: BTreeMap<IpAddr, Address>,
    names: BTreeMap<Target, Name>,
    mdns: Option<smol::net::UdpSocket>,
    /// Until when each failure is reported.
    failures: BTreeMap<Target, (Instant, String)>,
}

impl Responder {
    pub fn open() -> Result<Self> {
        Ok(Self {
            links: Links::open()?,
            uplinks: Vec::new(),
            scan_at: Instant::now(),
            quiet_until: Instant::now(),
            inherited: skep_base::floating::addresses(),
            addresses: BTreeMap::new(),
            names: BTreeMap::new(),
            mdns: None,
            failures: BTreeMap::new(),
        })
    }

    /// Does what is due, and returns what the election needs to know.
    pub async fn perform(&mut self, plan: &Plan, duties: &BTreeMap<Target, Duty>) -> Survey {
        let now = Instant::now();
        if self.scan_at <= now {
            self.scan(now);
        }
        self.release(plan, duties).await;
        for (target, duty) in duties {
            let performed = match target {
                _ if self.failures.contains_key(target) => continue,
                Target::Address(ip) => self.perform_address(*ip, *duty, now),
                Target::Name(_) => self.perform_name(plan, target, *duty, now).await,
            };
            if let Err(error) = performed {
                log::warn!("network: cannot answer for {target}: {error}");
                self.failures
                    .insert(target.clone(), (now + FAILURE_PAUSE, error.message));
            }
        }
        let macs = self.uplinks.iter().map(|it| Station::Mac(it.mac));
        let ips = self
            .uplinks
            .iter()
            .filter_map(Uplink::own_address)
            .map(Station::Ip);
        Survey {
            stations: macs.chain(ips).collect(),
            links: plan
                .targets()
                .map(|it| (it.clone(), self.link_for(&it)))
                .collect(),
            inherited: self
                .inherited
                .iter()
                .copied()
                .map(Target::Address)
                .collect(),
        }
    }

    fn scan(&mut self, now: Instant) {
        self.scan_at = now + SCAN_INTERVAL;
        self.failures.retain(|_, (until, _)| *until > now);
        let floating = skep_base::floating::addresses();
        self.inherited
            .retain(|ip| floating.contains(ip) && !self.addresses.contains_key(ip));
        match self.links.snapshot() {
            Ok(snapshot) => self.uplinks = uplinks::list(&snapshot, &floating),
            Err(error) => log::debug!("network: cannot list the interfaces: {error}"),
        }
    }

    fn link_for(&self, target: &Target) -> Link {
        let uplink = match (self.failures.get(target), target) {
            (Some((_, reason)), _) => Err(Link::Failed(reason.clone())),
            (_, Target::Address(ip)) => uplinks::carrier_of(&self.uplinks, *ip),
            _ => self
                .uplinks
                .iter()
                .find(|it| it.own_address().is_some())
                .ok_or(Link::Missing),
        };
        uplink.map_or_else(|link| link, |it| it.kind.clone())
    }

    /// Ends what has no duty any more, or has moved to another interface or address.
    async fn release(&mut self, plan: &Plan, duties: &BTreeMap<Target, Duty>) {
        let has_duty =
            |target: &Target| duties.contains_key(target) && !self.failures.contains_key(target);
        let has_ended = |ip: &IpAddr, it: &mut Address| {
            let link = uplinks::carrier_of(&self.uplinks, *ip).map(|it| (it.index, it.mac));
            !has_duty(&Target::Address(*ip)) || link != Ok((it.socket.link, it.socket.mac))
        };
        for (_, mut address) in self.addresses.extract_if(.., has_ended) {
            address.release(&mut self.links);
        }
        for (target, mut name) in std::mem::take(&mut self.names) {
            let (answers, ttl) = answers_for(&self.uplinks, plan, &target);
            if has_duty(&target) && answers == name.answers {
                self.names.insert(target, name);
            } else if name.series.is_some() && (ttl != name::FIXED_TTL || answers != name.answers) {
                // No other node will give the same answer.
                name.ttl = 0;
                multicast(self.mdns.as_ref(), &name).await;
            }
        }
        self.mdns.take_if(|_| self.names.is_empty());
    }

    fn perform_address(&mut self, ip: IpAddr, duty: Duty, now: Instant) -> Result<()> {
        let address = match (
            self.addresses.entry(ip),
            uplinks::carrier_of(&self.uplinks, ip),
        ) {
            (Entry::Occupied(entry), _) => entry.into_mut(),
            (Entry::Vacant(entry), Ok(uplink)) => entry.insert(Address::open(ip, uplink, now)?),
            (Entry::Vacant(_), Err(_)) => return Ok(()),
        };
        address.perform(&mut self.links, duty, now)
    }

    async fn perform_name(
        &mut self,
        plan: &Plan,
        target: &Target,
        duty: Duty,
        now: Instant,
    ) -> Result<()> {
        if self.mdns.is_none() {
            let socket = mdns::open(mdns::PORT)?;
            datagram::report_arrivals(inner(&socket).get_ref())?;
            self.mdns = Some(socket);
        }
        let name = self.names.entry(target.clone()).or_insert_with(|| {
            let (answers, ttl) = answers_for(&self.uplinks, plan, target);
            Name::new(target.to_string(), answers, ttl, now)
        });
        if name.perform(duty, now) {
            multicast(self.mdns.as_ref(), name).await;
        }
        Ok(())
    }

    /// Answers queries until [`Self::perform`] is due, or another machine uses a target.
    pub async fn listen(&mut self) -> Option<Sighting> {
        Timer::at(self.quiet_until).await;
        loop {
            let names = self.names.values().filter_map(|it| it.due);
            let due = self
                .addresses
                .values()
                .map(|it| it.due)
                .chain(names)
                .fold(self.scan_at, Instant::min);
            if due <= Instant::now() {
                return None;
            }
            let readable = poll_fn(|context| {
                let is_ready = self
                    .addresses
                    .values()
                    .any(|it| it.socket.poll_readable(context).is_ready())
                    || self
                        .mdns
                        .as_ref()
                        .is_some_and(|it| inner(it).poll_readable(context).is_ready());
                if is_ready {
                    Poll::Ready(due)
                } else {
                    Poll::Pending
                }
            });
            or(readable, Timer::at(due)).await;
            if let Some(sighting) = self.receive_mdns().or_else(|| self.receive_neighbours()) {
                self.quiet_until = Instant::now() + SIGHTING_PAUSE;
                return Some(sighting);
            }
        }
    }

    fn receive_neighbours(&self) -> Option<Sighting> {
        self.addresses.iter().find_map(|(ip, address)| {
            let (mac, is_announcement) = address.socket.receive(address.needs_answers())?;
            let is_own = self.uplinks.iter().any(|it| it.mac == mac);
            (!is_own).then_some(Sighting {
                target: Target::Address(*ip),
                station: Station::Mac(mac),
                is_announcement,
            })
        })
    }

    fn receive_mdns(&mut self) -> Option<Sighting> {
        let socket = inner(self.mdns.as_ref()?);
        let mut bytes = [0; mdns::PACKET_MAX];
        let (length, arrival) = datagram::receive(socket.get_ref(), &mut bytes).ok()?;
        let packet = mdns::parse(bytes.get(..length)?).filter(|_| self.is_from_link(&arrival))?;
        for (target, name) in &mut self.names {
            if let Some(ip) = name.rival_in(&packet, &arrival) {
                return Some(Sighting {
                    target: target.clone(),
                    station: Station::Ip(ip),
                    is_announcement: false,
                });
            }
            if let Some(answer) = name.answer(&packet, &arrival, Instant::now()) {
                let _ = datagram::reply(socket.get_ref(), &answer, &arrival);
            }
        }
        None
    }

    fn is_from_link(&self, arrival: &Arrival) -> bool {
        let from = arrival.from.ip().to_canonical();
        let mut own = self.uplinks.iter().flat_map(|it| &it.addresses);
        arrival.to.to_canonical().is_multicast() || own.any(|it| it.contains(&from))
    }
}

/// Returns a name's address on each interface, and its TTL.
fn answers_for(uplinks: &[Uplink], plan: &Plan, name: &Target) -> (Answers, u32) {
    let Some(ip) = plan.address_of(name) else {
        let own = uplinks
            .iter()
            .filter_map(|it| Some((it.index, it.own_address()?)));
        return (own.collect(), name::SHORT_TTL);
    };
    let uplink = uplinks::carrier_of(uplinks, ip).into_iter();
    (uplink.map(|it| (it.index, ip)).collect(), name::FIXED_TTL)
}

fn inner(socket: &smol::net::UdpSocket) -> Arc<Async<UdpSocket>> {
    socket.clone().into()
}

async fn multicast(socket: Option<&smol::net::UdpSocket>, name: &Name) {
    let Some(socket) = socket else {
        return;
    };
    let interfaces: Vec<u32> = name.answers.keys().copied().collect();
    // A full queue drops the packet, and does not hold up the renewals.
    smol::future::poll_once(mdns::send(socket, &interfaces, |index| {
        name.multicast(index)
    }))
    .await;
}
