//! Containers' life: image → root file system → network → shim, and exits and
//! probes back into observations. One path makes every container: a service's
//! task is turned into the same request as `docker create`'s.
//!
//! Owns the table of this node's containers, their records (one log for all,
//! see `ledger`) and what each has under `tasks/<id>/`. Invariants: operations
//! that change one container are serial (its `serial` lock), those on different
//! ones are parallel; after a failed operation nothing half-made is left; a
//! container's exit is recorded before anybody is told. Knows neither HTTP nor
//! the engine's tables: it is told steps and tells observations.
//!
//! What is durable, and why: the record of a standalone container is synced at
//! create, rename, update and removal, since a user was told that it exists;
//! its state only when a user's stop or start changes what a reboot shall do.
//! Everything else of a state, and all of a task's container, may be lost by a
//! power cut: the engine knows what shall run. What a reboot ends anyway (the
//! network's state) is in the run folder, which costs no flash.
//!
//! | file | owns |
//! |---|---|
//! | `record`, `names` | what is kept, the state machine, names; pure |
//! | `ledger` | the records on disk |
//! | `table`, `container` | who is there, under which name |
//! | `create`, `mounts`, `image` | making one |
//! | `start`, `exit`, `stop`, `remove`, `adopt` | its life |
//! | `exec`, `stdio`, `health` | processes and streams in it |
//! | `rootfs`, `archive`, `changes`, `commit` | its files |
//! | `door` | the API's socket where it is mounted |
//! | `task`, `files`, `ask` | the engine's steps; secrets and configs; what other nodes have |
//! | `networks`, `links` | networks it joins and leaves, whom it knows on the default one |
//! | `snapshot`, `stats` | how others see it |

mod adopt;
mod archive;
mod ask;
mod changes;
mod commit;
mod container;
mod create;
mod door;
mod event;
mod exec;
mod exit;
mod files;
mod health;
mod image;
mod ledger;
mod links;
mod logging;
mod mounts;
mod names;
mod networks;
mod orphans;
mod pull;
mod record;
mod remove;
mod resolvers;
mod rootfs;
mod signal;
mod snapshot;
mod sources;
mod start;
mod stats;
mod stdio;
mod stop;
mod table;
mod task;
mod turn;
mod unpack;
mod update;
mod volume;

use crate::backend::EventLog;
use crate::disk::{self, Durability};
use crate::error::{Error, Result};
use crate::network::Network;
use crate::volumes::Volumes;
pub(crate) use ask::{Ask, Came};
use container::Container;
pub(crate) use door::Door;
pub(crate) use files::Content;
use skep_control::model::{Millis, WallTime};
use skep_control::worker::Observation;
use smol::channel::Sender;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};
use table::Table;

/// Where the places of the runtime's own mounts are, in the node's folder.
const PLACES: &str = "places";
/// Containers that start at the same time: each costs a process and some
/// milliseconds of CPU; more at once only makes all of them late.
const STARTS_AT_ONCE: usize = 8;

/// Where a node keeps its things.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) data_dir: PathBuf,
    pub(crate) run_dir: PathBuf,
    /// Without slashes at its ends.
    pub(crate) cgroup_parent: String,
    /// `json-file` logs are also written in Docker's format.
    pub(crate) json_logs: bool,
}

/// A node's containers; clones share them.
#[derive(Clone)]
pub(crate) struct Executor(Arc<Inner>);

struct Inner {
    settings: Settings,
    images: skep_images::Store,
    network: Network,
    volumes: Volumes,
    /// `None` where it could not be had.
    door: Option<Door>,
    ledger: ledger::Ledger,
    /// What the ledger held at the start, until it is adopted.
    inherited: Mutex<ledger::Inherited>,
    events: EventLog,
    /// In boxes: a queue has memory for all that may wait from its beginning.
    observations: Sender<Box<Observation>>,
    table: Mutex<Table>,
    execs: Mutex<exec::Execs>,
    files: files::Files,
    tasks: Mutex<task::Queues>,
    starts: smol::lock::Semaphore,
    pulls: pull::Pulls,
}

impl Executor {
    /// An executor without containers; [`Executor::adopt`] finds them.
    pub(crate) fn new(
        settings: Settings,
        images: skep_images::Store,
        network: Network,
        events: EventLog,
        observations: Sender<Box<Observation>>,
        asks: Sender<Ask>,
        door: Option<Door>,
    ) -> Result<Self> {
        let node = settings.data_dir.join("node");
        rootfs::make_places(&node.join(PLACES))?;
        let (ledger, inherited) = ledger::Ledger::open(&node.join("containers"))?;
        for folder in [
            settings.data_dir.join("tasks"),
            settings.run_dir.join("shim"),
            settings.run_dir.join("tasks"),
        ] {
            std::fs::create_dir_all(&folder)
                .map_err(|e| crate::disk::failure("mkdir", &folder, &e))?;
        }
        let files = files::Files::new(&settings.run_dir, asks);
        let volumes = Volumes::open(&settings.data_dir.join("volumes"))?;
        Ok(Self(Arc::new(Inner {
            settings,
            images,
            network,
            volumes,
            door,
            ledger,
            inherited: Mutex::new(inherited),
            events,
            observations,
            table: Mutex::default(),
            execs: Mutex::default(),
            files,
            tasks: Mutex::default(),
            starts: smol::lock::Semaphore::new(STARTS_AT_ONCE),
            pulls: pull::Pulls::default(),
        })))
    }

    pub(crate) fn network(&self) -> &Network {
        &self.0.network
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.0.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The container that a user means: by full id, name or unique prefix.
    fn find(&self, wanted: &str) -> Result<Arc<Container>> {
        self.table().find(wanted)
    }

    /// A container that the request for another one names. Of what is not found,
    /// clients believe that it is the image, and pull it.
    fn find_other(&self, wanted: &str) -> Result<Arc<Container>> {
        self.find(wanted).map_err(|e| Error::invalid(e.message))
    }

    /// All of them, in no order.
    fn all(&self) -> Vec<Arc<Container>> {
        self.table().all()
    }

    /// Tells the engine; only at shutdown is nobody there to hear it.
    async fn observe(&self, observation: Observation) {
        let told = self.0.observations.send(Box::new(observation)).await;
        if told.is_err() {
            log::debug!("an observation came after the end");
        }
    }

    /// The folder of a container that survives a reboot.
    fn folder(&self, id: &str) -> PathBuf {
        self.0.settings.data_dir.join("tasks").join(id)
    }

    /// The lowest layer of every container; see [`rootfs::make_places`].
    fn places(&self) -> PathBuf {
        self.0.settings.data_dir.join("node").join(PLACES)
    }

    /// The folder of a container that does not.
    fn run_folder(&self, id: &str) -> PathBuf {
        self.0.settings.run_dir.join("tasks").join(id)
    }

    fn shim_folder(&self) -> PathBuf {
        self.0.settings.run_dir.join("shim")
    }

    fn lease_file(&self) -> PathBuf {
        self.0.settings.run_dir.join("lease")
    }

    /// Fenced tasks may run until then, by the boot clock, whatever becomes of
    /// this agent: their shims see to it.
    pub(crate) fn lease(&self, until: Millis) {
        let text = until.0.to_string();
        let written = disk::write(&self.lease_file(), text.as_bytes(), Durability::Cached);
        if let Err(error) = written {
            log::error!("{error}; fenced tasks will stop");
        }
    }
}

/// The wall clock, for people to read.
pub(crate) fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    WallTime(since.map_or(0, |since| {
        i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
    }))
}

/// A fresh id of 64 hexadecimal characters.
///
/// A container's first twelve are its hostname and a name on its networks. They
/// are never all digits, as one draw in 280 has them: the C library takes such a
/// name for an address that cannot be, and asks nobody.
pub(crate) fn random_id() -> Result<String> {
    loop {
        let mut bytes = [0_u8; 32];
        rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
            .map_err(|e| Error::internal(format!("no randomness: {e}")))?;
        let id: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        if id.bytes().take(12).any(|digit| !digit.is_ascii_digit()) {
            return Ok(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_short_id_is_a_number() {
        for _ in 0..10_000 {
            let id = random_id().expect("an id");
            assert_eq!(id.len(), 64);
            assert!(id[..12].parse::<u64>().is_err(), "{id}");
        }
    }
}
