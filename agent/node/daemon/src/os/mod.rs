//! Connects `skep_os`, which changes the system under the agent, to the swarm.
//!
//! | module | does |
//! |---|---|
//! | `rollout` | on the leader: lets `upgrade` drive an OS update |
//! | `proof` | finds out whether this board reaches whoever can send its next order |
//! | `servers` | lists the servers that this board uses |
//! | `offline` | prepares for a lost network, and recovers from it |
//!
//! Invariant: an agent in namespaces of its own never changes its host.

mod offline;
mod proof;
mod rollout;
mod servers;

use crate::host::sharing::Sharing;
use crate::upgrade::{self, Upgrader};
use backon::{BlockingRetryable as _, ConstantBuilder};
use skep_base::error::{Kind, Result};
use skep_base::mutex::lock;
use skep_base::threads::spawn;
use skep_model::os::OsOrder;
use skep_model::{ReleaseArchive, UpgradeReport};
use skep_os::{Proof, Updater};
use skep_uplink::Server;
use smol::future::block_on;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

/// The pauses between the six attempts to fetch the packages. The managers that have them may be
/// rebooting.
const FETCH_RETRIES: ConstantBuilder = ConstantBuilder::new()
    .with_delay(Duration::from_secs(5))
    .with_max_times(5);

/// Starts a reboot as `node reboot --force` does. Blocks.
pub(crate) type Reboot = Box<dyn Fn() -> Result<()> + Send + Sync>;

/// This board's own system.
pub(crate) struct System {
    pub(crate) updater: Arc<Updater>,
    upgrader: Arc<Upgrader>,
    dir: PathBuf,
    /// Set once the agent runs, and only if it is the machine's own.
    reboot: OnceLock<Reboot>,
    contacts: Arc<proof::Contacts>,
    link_warnings: Mutex<Vec<String>>,
}

impl System {
    pub(crate) fn open(data_dir: &Path, upgrader: Arc<Upgrader>) -> Arc<Self> {
        let dir = skep_os::dir_in(data_dir);
        Arc::new(Self {
            updater: Updater::open(&dir),
            upgrader,
            dir,
            reboot: OnceLock::new(),
            contacts: Arc::default(),
            link_warnings: Mutex::default(),
        })
    }

    /// Returns what is wrong with the board's own network.
    pub(crate) fn uplink_warnings(&self) -> Vec<String> {
        let mut warnings = lock(&self.link_warnings).clone();
        warnings.extend(self.updater.warning());
        warnings
    }

    /// Takes the next step that the order of a leader on another node allows.
    pub(crate) fn obey_other_node(self: &Arc<Self>, order: OsOrder) -> UpgradeReport {
        count(&self.contacts.orders);
        self.obey(order)
    }

    fn obey(self: &Arc<Self>, order: OsOrder) -> UpgradeReport {
        if self.reboot.get().is_none() {
            let reason =
                "it runs in namespaces of its own, and does not change a machine that it shares";
            return UpgradeReport::Unsupported(reason.to_owned());
        }
        self.updater.obey(self.clone(), order)
    }

    pub(crate) fn note_remote_admin(&self) {
        count(&self.contacts.admin_requests);
    }
}

fn count(counter: &AtomicU64) {
    counter.fetch_add(1, Ordering::Relaxed);
}

impl skep_os::Agent for System {
    fn fetch(&self, archive: &ReleaseArchive) -> Result<Box<dyn Read>, String> {
        let fetch = || block_on(upgrade::fetch_archive(&self.upgrader, archive));
        let blob = fetch
            .retry(FETCH_RETRIES)
            .when(|error| error.kind == Kind::Unavailable)
            .notify(|error, _| log::warn!("fetching the packages: {error}; trying again"))
            .call()
            .map_err(|error| format!("the packages have not arrived: {error}"))?;
        // An open file outlasts the blob's removal from the store.
        Ok(Box::new(blob.open().map_err(|error| error.message)?))
    }

    fn proof(&self, is_from_network: bool) -> Option<Proof> {
        proof::choose(&self.upgrader, &self.contacts, is_from_network)
    }

    fn servers(&self) -> Vec<Server> {
        block_on(self.upgrader.engine.view(servers::in_use))
    }

    fn has_fleet(&self) -> bool {
        block_on(self.upgrader.engine.view(proof::has_fleet))
    }

    fn reboot(&self) -> Result<(), String> {
        let reboot = self.reboot.get().ok_or("this agent shares its machine")?;
        reboot().map_err(|error| error.message)
    }
}

/// Starts this node's tasks, before it serves its API. `card_dir` is the provisioning directory.
pub(crate) fn start(system: &Arc<System>, card_dir: Option<PathBuf>, reboot: Reboot) {
    let driver = rollout::OsDriver {
        system: system.clone(),
    };
    if Sharing::read().is_the_machine() {
        let _ = system.reboot.set(reboot);
        start_on_machine(system, card_dir);
    }
    spawn(upgrade::drive_rollouts(system.upgrader.clone(), driver)).detach();
}

fn start_on_machine(system: &Arc<System>, card_dir: Option<PathBuf>) {
    let resumed = system.clone();
    let thread = std::thread::Builder::new().name("os".to_owned());
    let resume = move || {
        // The cards of earlier versions have left the dialog on.
        if let Err(error) = skep_provision::board_settings::end_user_dialog(Path::new("/")) {
            log::warn!(
                "failed to turn off the dialog for a first user, which keeps packages from \
                 installing: {error}: run `systemctl disable --now userconfig`"
            );
        }
        resumed.updater.resume(&*resumed);
    };
    if let Err(error) = thread.spawn(resume) {
        log::error!("an unfinished OS update does not go on: {error}");
    }
    offline::start(system, card_dir);
}
