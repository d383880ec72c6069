//! Founds, restores, or finds and joins the fleet's swarm. Tries until that succeeds or the user
//! runs `swarm init`, `swarm join` or `swarm leave`.

use super::Shared;
use super::problems::Topic;
use super::record::{Founded, Record, Stage};
use crate::bundles::OwnSocket;
use crate::host::addresses;
use crate::swarm::{Enrolment, Swarm};
use skep_base::backoff::Backoff;
use skep_base::error::{Error, Result};
use skep_base::interfaces::is_self_assigned;
use skep_base::provision::{BACKUP_FILE, SITE_FILE};
use skep_control::engine::SwarmInit;
use skep_model::PRESET_TOKEN_LABEL;
use skep_provision::flags::Flags;
use skep_provision::keys::{CaPem, Keys};
use skep_provision::settings::Settings;
use skep_transport::identity::JoinToken;
use skep_transport::{ManagerSearch, VerifiedAddr};
use smol::Timer;
use std::time::{Duration, Instant};

/// The first wait for a response, and the first pause after a failure. Both double.
const WAIT_MIN: Duration = Duration::from_secs(1);
/// The longest wait for a response. A new founder announces itself, which ends the wait.
const PATIENCE_MAX: Duration = Duration::from_secs(16);
/// The longest pause after a failure, such as a refused token.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a node looks for its swarm or waits for an address before it reports that. The boards
/// of one fleet rarely boot further apart.
const REPORT_AFTER: Duration = Duration::from_secs(60);
/// Number of unanswered queries after which the founder takes itself for the first.
const FOUNDER_QUERIES: usize = 3;
/// How long a founder with only IPv6 or link-local addresses waits for DHCP.
const IPV4_WAIT: Duration = Duration::from_secs(15);
/// How long a site's founder waits for any address.
const SITE_NETWORK_WAIT: Duration = Duration::from_secs(30);

/// The state of the attempts since the agent started.
struct Attempts<'a> {
    shared: &'a Shared,
    flags: &'a Flags,
    swarm: &'a Swarm,
    started: Instant,
    search: Option<ManagerSearch>,
    patience: Duration,
    /// Counts the joins, so that the managers take turns.
    joins: usize,
}

/// Returns when this node is enrolled, or will not be before the next start.
pub(super) async fn run(shared: &Shared, flags: &Flags, swarm: &Swarm) {
    let mut attempts = Attempts {
        shared,
        flags,
        swarm,
        started: Instant::now(),
        search: None,
        patience: WAIT_MIN,
        joins: 0,
    };
    let mut backoff = Backoff::new(WAIT_MIN, PAUSE_MAX);
    while let Stage::Enrol(keys) = shared.progress.get().stage {
        if swarm.enrolment().is_none() && shared.settings.is_none() {
            return;
        }
        if let Err(error) = attempts.next(&keys).await {
            shared.problems.set(Topic::Enrol, error.message).await;
            Timer::after(backoff.next_pause()).await;
        }
    }
    shared.problems.clear(Topic::Enrol).await;
}

impl Attempts<'_> {
    async fn next(&mut self, keys: &Keys) -> Result<()> {
        let token: JoinToken = keys.token.parse()?;
        if self.swarm.enrolment().is_some() {
            return self.commit(&token, async { Ok(()) }).await;
        }
        let Some(settings) = &self.shared.settings else {
            return self.commit(&token, async { Ok(()) }).await;
        };
        let backup = self.shared.dir.join(BACKUP_FILE);
        let has_backup =
            skep_base::threads::unblock(move || skep_base::files::may_exist(&backup)).await;
        match (&keys.ca, &keys.passphrase) {
            (Some(ca), _) => self.found(settings, &token, ca).await,
            (None, Some(passphrase)) if has_backup => {
                self.restore(settings, &token, passphrase).await
            }
            (None, _) => self.join(settings, &token).await,
        }
    }

    /// Runs `change` unless the user has come first, and records the membership.
    async fn commit(
        &self,
        token: &JoinToken,
        change: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let _guard = self.shared.enrolling.lock().await;
        let Stage::Enrol(keys) = self.shared.progress.get().stage else {
            return Ok(());
        };
        if self.swarm.enrolment().is_none() {
            change.await?;
        }
        let enrolment = self.swarm.enrolment();
        let enrolment = enrolment.ok_or_else(|| Error::internal("this node is in no swarm yet"))?;
        // The record then leaves this stage for good, so a revoked key does not return.
        if let Some(id) = self
            .shared
            .settings
            .as_ref()
            .and_then(|it| it.admin_key.as_ref())
            && has_founded(&keys, &token.digest, &enrolment)
        {
            self.swarm.register_admin_key(id).await?;
        }
        let advance = |record: &mut Record| advance(record, keys, &token.digest, enrolment);
        self.shared.progress.update(advance).await
    }

    /// Returns whether this node is on a network without a manager of its fleet. If there is one,
    /// makes this node a member, and reports that it has `card`.
    async fn is_first(
        &mut self,
        settings: &Settings,
        token: &JoinToken,
        card: &str,
    ) -> Result<bool> {
        if !self.has_address() {
            if self.is_site_without_network().await {
                return Ok(true);
            }
            let message = "this node waits for a network address before it founds the swarm";
            self.report_if_late(message).await;
            Timer::after(WAIT_MIN).await;
            return Ok(false);
        }
        for _ in 0..FOUNDER_QUERIES {
            if let Some(first) = self.find(settings, token, WAIT_MIN).await?.first() {
                return self.become_member(first, card).await.map(|()| false);
            }
        }
        Ok(true)
    }

    /// Restores the swarm from the backup on the card, unless it still has a manager.
    async fn restore(
        &mut self,
        settings: &Settings,
        token: &JoinToken,
        passphrase: &str,
    ) -> Result<()> {
        if !self
            .is_first(
                settings,
                token,
                "a card with a backup, which is not restored",
            )
            .await?
        {
            return Ok(());
        }
        let api = OwnSocket::new(self.flags);
        let api =
            api.ok_or_else(|| Error::invalid("the agent has no unix:// address in --host"))?;
        let backup = self.shared.dir.join(BACKUP_FILE);
        let passphrase = passphrase.to_owned();
        let run =
            move || super::restore::restore(&api, &backup, &passphrase).map_err(Error::internal);
        // Inside a block, so that the restore starts only if `commit` wants it.
        let restore = async move { skep_base::threads::unblock(run).await };
        let _job = skep_base::boot_loop::begin("the restore of the card's backup").await;
        let restored = self.commit(token, restore).await;
        restored.map_err(|e| e.context("failed to restore the fleet's swarm, trying again"))
    }

    /// Founds the swarm. If a copy of this card has done so, makes this node a member instead.
    async fn found(&mut self, settings: &Settings, token: &JoinToken, ca: &CaPem) -> Result<()> {
        if !self
            .is_first(settings, token, "a second copy of the founder's card")
            .await?
        {
            return Ok(());
        }
        let mut init = SwarmInit::default();
        init.default_addr_pool
            .push(skep_base::provision::FLEET_POOL.into());
        init.spec.ca_config.signing_ca_cert = ca.certificate.clone();
        init.spec.ca_config.signing_ca_key = ca.key.clone();
        init.spec.labels = settings.swarm_labels.clone();
        let labels = &mut init.spec.labels;
        labels.insert(PRESET_TOKEN_LABEL.into(), token.text.clone());
        let founded = self.commit(token, self.swarm.found(init)).await;
        founded.map_err(|e| e.context("failed to found the fleet's swarm"))
    }

    /// Returns whether the host has an address to advertise, and so can hear another founder.
    fn has_address(&self) -> bool {
        let source = addresses::default_source(false);
        source.is_some_and(|ip| {
            let is_chosen = self.flags.advertise_addr.is_some();
            (ip.is_ipv4() && !is_self_assigned(ip))
                || is_chosen
                || self.started.elapsed() >= IPV4_WAIT
        })
    }

    /// A site that gets its orders on sticks may never have a network.
    async fn is_site_without_network(&self) -> bool {
        let file = self.shared.dir.join(SITE_FILE);
        self.started.elapsed() >= SITE_NETWORK_WAIT
            && skep_base::threads::unblock(move || file.exists()).await
    }

    async fn become_member(&self, first: &VerifiedAddr, card: &str) -> Result<()> {
        let message = format!(
            "this is {card}: the fleet's swarm {} already has a \
             manager at {}, so this node joins it as a member and deploys nothing",
            first.cluster, first.addr
        );
        self.shared
            .problems
            .set(Topic::SecondFounder, message)
            .await;
        let forget = |record: &mut Record| {
            if let Stage::Enrol(keys) = &mut record.stage {
                keys.ca = None;
                keys.passphrase = None;
            }
        };
        self.shared.progress.update(forget).await
    }

    async fn join(&mut self, settings: &Settings, token: &JoinToken) -> Result<()> {
        let mut managers = self.find(settings, token, self.patience).await?;
        self.patience = (self.patience * 2).min(PATIENCE_MAX);
        if managers.is_empty() && addresses::default_source(false).is_none() {
            let message = "this node has no network address, and waits for one before it looks \
                 for the swarm: check its cable, or the name, password and country of its Wi-Fi";
            self.report_if_late(message).await;
            return Ok(());
        }
        let Some(first) = managers.first().cloned() else {
            let message = "no manager of this fleet answers, and this node keeps looking: check \
                 that the founder runs on this network, or set manager-addresses in skep.toml. If \
                 the fleet's CA was rotated since this card was made, its token is too old: make \
                 another with \"skep fleet member\"";
            self.report_if_late(message).await;
            return Ok(());
        };
        managers.retain(|it| it.cluster == first.cluster);
        let addr = managers[self.joins % managers.len()].addr;
        self.joins += 1;
        let joined = self.commit(token, self.swarm.join_once(addr, token)).await;
        joined.map_err(|e| e.context("failed to join the fleet's swarm, trying again"))
    }

    /// Returns the fleet's managers that answer, IPv4 first. If two founders made two swarms, all
    /// members that hear both get the same one first.
    async fn find(
        &mut self,
        settings: &Settings,
        token: &JoinToken,
        patience: Duration,
    ) -> Result<Vec<VerifiedAddr>> {
        let mut addrs = self
            .swarm
            .resolve_managers(&settings.manager_addresses)
            .await;
        if self.search.is_none() {
            let opened = ManagerSearch::open(&token.digest);
            // The configured addresses may be enough.
            self.search = opened.inspect_err(|error| log::warn!("{error}")).ok();
        }
        match &mut self.search {
            Some(search) => addrs.extend(search.round(patience).await.iter().map(|it| it.addr)),
            None => drop(Timer::after(patience).await),
        }
        addrs.sort();
        addrs.dedup();
        let mut managers = self.swarm.verify_managers(&addrs, &token.digest).await?;
        managers.sort_by_key(|it| (it.cluster.clone(), is_self_assigned(it.addr.ip()), it.addr));
        Ok(managers)
    }

    async fn report_if_late(&self, message: &str) {
        if self.started.elapsed() >= REPORT_AFTER {
            self.shared.problems.set(Topic::Enrol, message).await;
        }
    }
}

fn has_founded(keys: &Keys, ca_digest: &str, enrolment: &Enrolment) -> bool {
    let has_fleets_ca = enrolment.ca_digests.iter().any(|it| it == ca_digest);
    keys.ca.is_some() && enrolment.is_manager && has_fleets_ca
}

/// Moves the record on for a node that is in a swarm. Only the founder has more to do. The user
/// may also have made or joined another swarm, and the bundles are not for that one.
fn advance(record: &mut Record, keys: Keys, ca_digest: &str, enrolment: Enrolment) {
    if !has_founded(&keys, ca_digest, &enrolment) {
        record.stage = Stage::Done;
        return;
    }
    log::info!("this node founded the fleet's swarm {}", enrolment.cluster);
    record.founded = Some(Founded {
        cluster: enrolment.cluster,
        ca_digest: ca_digest.to_owned(),
    });
    record.stage = Stage::Deploy {
        passphrase: keys.passphrase,
        handled: Vec::new(),
    };
}
