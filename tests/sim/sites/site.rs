//! One site: the real poller and record, over the model of a stack, a card and a link.

use super::server::Server;
use super::stack::{CUTS_LINK, Stack};
use crate::rng::Rng;
use skep_channel::{new_key_pair, open_order, order_path, report_path, seal_own_report};
use skep_model::Millis;
use skep_model::site::{
    Blob, CommandResult, CommandState, Enrolment, KeyPair, Order, Report, Site, SiteRequest, Stage,
};
use skep_site_control::{Action, Answer, DownloadError, Facts, Kind, Outcome, Poller};
use std::collections::{BTreeMap, BTreeSet};

/// What one step of a download transfers, in bytes.
const STEP_BYTES: u64 = 1 << 20;
/// More actions than these without a wait mean that the poller spins.
const ACTIONS_MAX: usize = 40;

pub(super) struct SimSite {
    pub(super) record: Site,
    pub(super) pair: KeyPair,
    poller: Poller,
    term: u64,
    pub(super) stack: Stack,
    /// The bytes that the card has of each file.
    files: BTreeMap<String, u64>,
    /// The last file that opened, and its order. Signatures take most of a simulation's time.
    opened_file: Vec<u8>,
    opened_order: Order,
    /// The end of the present outage, and of the present power cut, in ms.
    pub(super) link_at: u64,
    power_at: u64,
    pub(super) wake_at: u64,
    /// The chance that the power fails after an action of a job, in percent.
    pub(super) cut_percent: u64,
    pub(super) writes: u64,
    /// For how long each release has run, in ms.
    pub(super) run_ms: BTreeMap<String, u64>,
    counted_at: u64,
    /// The releases that an outage ended with, just as the site had rolled them back.
    pub(super) unlucky: BTreeSet<String>,
    /// The ID of the swarm that its card has founded.
    pub(super) swarm: String,
    /// The IDs of the commands that it has run.
    pub(super) commands_run: Vec<u64>,
}

impl SimSite {
    pub(super) fn new(enrolment: Enrolment) -> Self {
        Self {
            record: Site::after(None, SiteRequest::Enrol(enrolment))
                .unwrap()
                .unwrap(),
            pair: new_key_pair().unwrap(),
            poller: Poller::default(),
            term: 1,
            stack: Stack::default(),
            files: BTreeMap::new(),
            opened_file: Vec::new(),
            opened_order: Order::default(),
            link_at: 0,
            power_at: 0,
            wake_at: 0,
            cut_percent: 0,
            writes: 0,
            run_ms: BTreeMap::new(),
            counted_at: 0,
            unlucky: BTreeSet::new(),
            swarm: "first".to_owned(),
            commands_run: Vec::new(),
        }
    }

    pub(super) fn cut_power(&mut self, now: u64, length_ms: u64) {
        self.count_run_time(now);
        self.power_at = self.power_at.max(now + length_ms);
        self.counted_at = self.power_at;
        self.wake_at = self.power_at;
        self.stack.restart(self.power_at);
        self.poller = Poller::default();
        self.term += 1;
    }

    pub(super) fn count_run_time(&mut self, now: u64) {
        let release = self.stack.release().to_owned();
        *self.run_ms.entry(release).or_default() += now.saturating_sub(self.counted_at);
        self.counted_at = self.counted_at.max(now);
    }

    fn has_link(&self, now: u64) -> bool {
        now >= self.link_at && !self.stack.release().starts_with(CUTS_LINK)
    }

    fn change(&mut self, request: SiteRequest) -> Result<(), String> {
        let after = Site::after(Some(self.record.clone()), request);
        let after = after.map_err(|error| error.to_string())?.unwrap();
        assert!(after.order.serial >= self.record.order.serial);
        self.writes += u64::from(after != self.record);
        self.record = after;
        Ok(())
    }

    fn facts(&mut self, now: u64) -> Facts {
        self.count_run_time(now);
        let useful = self.record.useful_blobs();
        self.files
            .retain(|digest, _| useful.contains(&digest.as_str()));
        let bundle = self.record.order.deployment.as_ref().map(|own| &own.bundle);
        let whole = bundle.filter(|bundle| self.files.get(&bundle.digest) == Some(&bundle.size));
        Facts {
            now: Millis(now),
            blobs: whole
                .map(|bundle| bundle.digest.clone())
                .into_iter()
                .collect(),
            services: self.stack.advance(now),
            swarm: self.swarm.clone(),
            history: self.stack.history.clone(),
            ..Facts::default()
        }
    }

    /// Acts until the poller waits, or the power fails.
    pub(super) fn run(&mut self, now: u64, server: &mut Server, rng: &mut Rng) {
        for _ in 0..ACTIONS_MAX {
            let facts = self.facts(now);
            match self.poller.next(&self.record, &facts) {
                Action::Wait(Millis(until)) => return self.wake_at = until.max(now + 1),
                Action::Poll => {
                    let answer = self.poll(now, server, rng);
                    self.poller.polled(facts.now, answer);
                    continue;
                }
                Action::Report => {
                    self.report(now, &facts, server);
                    continue;
                }
                Action::Download(blob) => {
                    self.download(now, blob);
                    return self.wake_at = now + 1000;
                }
                Action::Store(progress) => self.change(SiteRequest::Progress(progress)).unwrap(),
                Action::Deploy(blob) => {
                    assert_eq!(self.files.get(&blob.digest), Some(&blob.size));
                    let deployment = self.record.order.deployment.as_ref().unwrap();
                    // A value can break a release, so the model's release begins with its values.
                    let values = deployment.values.values().map(|value| format!("{value} "));
                    let release = values.collect::<String>() + &deployment.job.name;
                    let revision = self.stack.deploy(now, &release);
                    self.poller
                        .committed(Kind::Release, Outcome::Deployed { revision });
                }
                Action::RollBack(target) => self.stack.roll_back(now, target),
                Action::Run(command) => {
                    self.change(SiteRequest::BeginCommand(command.id)).unwrap();
                    self.commands_run.push(command.id);
                    if rng.percent(3 * self.cut_percent) {
                        return self.cut_power(now, 1 + rng.below(120_000));
                    }
                    self.end_command(command.id, CommandState::Ended);
                    self.poller.command_ended();
                }
                Action::Abandon(id) => self.end_command(id, CommandState::Interrupted),
                Action::Upgrade(_) | Action::UpdateOs(_) => unreachable!("no order has an upgrade"),
            }
            if rng.percent(self.cut_percent) {
                return self.cut_power(now, 1 + rng.below(120_000));
            }
        }
        panic!(
            "the poller of {} does not come to rest",
            self.record.enrolment.name
        );
    }

    fn end_command(&mut self, id: u64, state: CommandState) {
        let result = CommandResult {
            id,
            state,
            ..CommandResult::default()
        };
        self.change(SiteRequest::EndCommand(result)).unwrap();
    }

    fn poll(&mut self, now: u64, server: &Server, rng: &mut Rng) -> Answer {
        if !self.has_link(now) {
            return Answer::Silence("no link".to_owned());
        }
        let trial = &self.record.progress.deployment;
        if trial.stage == Stage::Returning && self.link_at + 120_000 > now {
            self.unlucky.insert(trial.release.name.clone());
        }
        let Some(file) = server.get(&order_path(&self.record.enrolment.name), rng) else {
            return Answer::Refused("not found".to_owned());
        };
        if file != self.opened_file || file.is_empty() {
            match open_order(&file, &self.record.enrolment, &self.pair) {
                Ok(order) => self.opened_order = order,
                Err(reason) => return Answer::Refused(reason),
            }
            self.opened_file = file;
        }
        let order = self.opened_order.clone();
        let route = Some(self.record.route.clone());
        let stored = self.change(SiteRequest::Order {
            order: Box::new(order),
            route,
        });
        stored.map_or_else(Answer::Refused, |()| Answer::Order)
    }

    fn report(&mut self, now: u64, facts: &Facts, server: &mut Server) {
        let report = Report {
            term: self.term,
            ..self.poller.report(&self.record, facts)
        };
        if self.has_link(now) {
            let enrolment = &self.record.enrolment;
            server.put(
                report_path(&enrolment.name),
                seal_own_report(&self.record, &self.pair, report).unwrap(),
            );
        }
    }

    fn download(&mut self, now: u64, blob: Blob) {
        let result = if self.has_link(now) {
            let received = self.files.entry(blob.digest).or_default();
            *received = blob.size.min(*received + STEP_BYTES);
            Ok(*received)
        } else {
            Err(DownloadError::Interrupted("no link".to_owned()))
        };
        self.poller.downloaded(&self.record, Millis(now), result);
    }
}
