//! A shop's database and uploads, on cards that rot, hang, fill up or return from an old image.
//!
//! Beside the invariants of every write, each event has its own:
//! 1. No write is on no node afterwards, and some node has the good bytes of a damaged file.
//! 2. A planned event loses no write.
//! 3. The longest gap between two writes is no longer than the event needs.
//! 4. Both volumes have one instant whenever the shop writes, and a release's point precedes it.

use super::*;
use crate::replay::run_seeds;

const DELAY: &str = "60s";
const DELAY_MS: u64 = 60_000;
/// Covers the stop and the start of the tasks, and an election.
const RESTART_MS: u64 = 30_000;

#[derive(Clone, Copy, Debug)]
enum Event {
    RouterReboots,
    CableIsOut,
    BoardDies,
    Drain,
    CardRots,
    CardHangs,
    ReplicaFillsUp,
    OldImage,
    BadRelease,
}

impl Event {
    const ALL: [Self; 9] = [
        Self::RouterReboots,
        Self::CableIsOut,
        Self::BoardDies,
        Self::Drain,
        Self::CardRots,
        Self::CardHangs,
        Self::ReplicaFillsUp,
        Self::OldImage,
        Self::BadRelease,
    ];

    fn gap_ms_max(self) -> u64 {
        match self {
            Self::RouterReboots | Self::CableIsOut | Self::ReplicaFillsUp => TICK_MS,
            Self::Drain | Self::BadRelease => RESTART_MS,
            // The drain first tries a node that lacks the good bytes.
            Self::CardRots | Self::OldImage => 2 * RESTART_MS,
            Self::BoardDies | Self::CardHangs => DELAY_MS + 2 * RESTART_MS,
        }
    }

    fn may_lose_writes(self) -> bool {
        matches!(
            self,
            Self::BoardDies | Self::CardHangs | Self::OldImage | Self::BadRelease
        )
    }
}

impl Site {
    fn rows(&mut self) -> Rows {
        let primary = self.primary();
        self.nodes[primary][0].primary.clone().unwrap().1
    }

    fn until_moved(&mut self, from: usize) {
        self.until("the shop runs elsewhere", |site| {
            site.writers.contains(&true) && !site.writers[from]
        });
    }

    fn drain(&mut self, node: usize) {
        self.set_availability(node, Availability::Drain);
        self.until_moved(node);
        self.set_availability(node, Availability::Active);
    }

    fn suffer(&mut self, event: Event) {
        let primary = self.primary();
        let replica = self.replicas()[0];
        match event {
            Event::RouterReboots | Event::CableIsOut => {
                let is_cut =
                    |node: &usize| *node == primary || matches!(event, Event::RouterReboots);
                (0..NODES)
                    .filter(is_cut)
                    .for_each(|node| self.cluster.isolate(node));
                self.run(DELAY_MS / 2);
                self.cluster.heal();
            }
            Event::BoardDies => {
                self.switch(primary, false);
                self.until_moved(primary);
                self.switch(primary, true);
            }
            Event::Drain => self.drain(primary),
            Event::CardRots => {
                self.nodes[primary][0].is_rotten = true;
                self.run(2_000);
                // Its replacement gets the damage, and must not make this replica surplus.
                self.set_availability(replica, Availability::Drain);
                self.run(20_000);
                assert!(
                    self.nodes[replica][0].replica.is_some(),
                    "the good bytes are deleted"
                );
                self.set_availability(replica, Availability::Active);
                self.drain(primary);
                let primary = self.primary();
                assert!(
                    !self.nodes[primary][0].is_rotten,
                    "the damage has moved along"
                );
            }
            Event::CardHangs => {
                let now = self.cluster.nodes[primary].clock(self.cluster.now);
                self.read_only = Some((primary, Synced::ago(now, 0)));
                self.is_hung = true;
                self.cluster.nodes[primary].executor.is_hung = true;
                self.until_moved(primary);
                self.cluster.nodes[primary].executor.is_hung = false;
                self.switch(primary, false);
                self.read_only = None;
                self.is_hung = false;
                self.switch(primary, true);
            }
            Event::ReplicaFillsUp => {
                self.full = Some(replica);
                self.cluster
                    .input(replica, Input::DiskError(Some("no space".into())));
                self.run(20_000);
                self.full = None;
                self.cluster.input(replica, Input::DiskError(None));
            }
            Event::OldImage => self.return_from_image(primary),
            Event::BadRelease => self.release_and_restore(),
        }
    }

    fn return_from_image(&mut self, primary: usize) {
        let image = self.nodes[primary].clone();
        let imaged_at = self.cluster.now;
        self.run(10_000);
        self.switch(primary, false);
        // The owner has destroyed these writes, and skep has not.
        let replicas = self.nodes.iter().filter_map(|node| node[0].replica.clone());
        let sent = replicas.map(|(_, rows)| rows);
        let last_sent = sent.filter_map(|rows| rows.last().copied()).max().unwrap();
        self.written.retain(|row| *row <= last_sent);
        self.nodes[primary] = image;
        self.offered = imaged_at;
        self.has_promoted = true;
        self.switch(primary, true);
        self.until("the older primary is noticed", |site| {
            let mut links = site.nodes[primary][0].memory.links.values();
            links.any(|link| link.fault.is_some()) && !site.writers[primary]
        });
        self.run(5_000);
        assert!(!self.writers[primary], "the shop sells on old data");
        assert!(self.ask(Request::Volume(VolumeRequest::Promote {
            name: NAMES[0].into(),
            node: String::new(),
            is_dry_run: false,
        })));
        self.until_moved(primary);
        self.offered = u64::MAX;
        assert!(
            self.rows().contains(&last_sent),
            "the newest replica was not promoted"
        );
    }

    fn release_and_restore(&mut self) {
        let leader = self.leader();
        let view = self.cluster.view_of(leader).unwrap();
        let mut service = view.state().service_named("uploads").unwrap().clone();
        let release = self.cluster.now.to_string();
        service.spec.task_template.container_spec.args = vec![release.clone()];
        self.nodes.iter_mut().flatten().for_each(|held| {
            held.aside
                .extend(std::mem::take(&mut held.points).into_values())
        });
        let before = self.rows();
        let update = Request::ServiceUpdate {
            service: "uploads".into(),
            version: service.meta.version.index,
            spec: Box::new(service.spec),
            rollback: false,
        };
        assert!(self.ask(update));
        self.until("the release runs", |site| {
            let mut running = site
                .cluster
                .nodes
                .iter()
                .flat_map(|node| node.executor.running());
            running.any(|(_, container)| container.args == [release.clone()])
        });
        let sources = NAMES.iter().enumerate().map(|(volume, name)| {
            let holder = (0..NODES).find(|node| !self.nodes[*node][volume].points.is_empty());
            let holder = holder.expect("the release has started without its point");
            let (point, rows) = self.nodes[holder][volume].points.first_key_value().unwrap();
            assert!(rows.starts_with(&before));
            let source = PointSource {
                point: point.clone(),
                holder: id(holder),
            };
            ((*name).to_owned(), source)
        });
        let request = RestoreRequest {
            sources: sources.collect(),
            ..RestoreRequest::default()
        };
        self.run(10_000);
        let undone = *self.written.last().unwrap();
        assert!(self.ask(Request::RestorePoints(request)));
        self.until("the restore", |site| {
            let writers = (0..NODES).filter(|node| site.writers[*node]);
            let mut primaries = writers.flat_map(|node| &site.nodes[node][0].primary);
            primaries.any(|(_, rows)| !rows.contains(&undone))
        });
        assert!(self.rows().starts_with(&before));
    }
}

#[test]
fn a_shops_data_survives_its_cards_and_its_releases() {
    run_seeds("a_shops_data_survives", 4, |seed| {
        let mut site = Site::with_services(seed, true, &["db", "uploads"], DELAY);
        let mut events = Event::ALL.to_vec();
        while !events.is_empty() {
            let event = events.swap_remove(site.cluster.rng.below(events.len() as u64) as usize);
            let began = site.written.len() - 1;
            site.suffer(event);
            site.run(20_000);
            site.settle();
            site.has_promoted = false;
            let since = site.written[began..].to_vec();
            let gaps = since.windows(2).map(|pair| pair[1].0 - pair[0].0);
            let gap_ms = gaps.max().unwrap();
            assert!(
                gap_ms <= event.gap_ms_max(),
                "{event:?}: no write for {gap_ms} ms"
            );
            assert!(
                event.may_lose_writes() || site.rows().ends_with(&since),
                "{event:?} has lost writes"
            );
        }
    });
}
