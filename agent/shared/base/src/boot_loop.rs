//! Pauses the work that a board begins by itself, if the board keeps being reset during that work.
//!
//! The agent, each container and each job pass through here before they begin, and have their own
//! [`Tries`]. A job's end clears them, and so does a container's first [`SETTLE_TIME`].
//!
//! Invariants:
//! - After an orderly stop, a boot writes nothing here.
//! - A reset looks like a power cut, so no pause lasts for ever. Cuts during a pause do not count.
//! - Nothing is counted or paused before [`enable`], which only the machine's own agent calls.

use crate::clock::{monotonic, with_timeout};
use crate::disk::{self, Durability};
use crate::mutex::lock;
use crate::threads::{spawn, unblock};
use crate::tries::Tries;
use serde::{Deserialize, Serialize};
use skep_model::Millis;
use skep_model::health::{AgentWarning, Topic};
use smol::Timer;
use smol::channel::{Sender, bounded};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A container or an agent that has run for this long has not reset the board by starting. It is
/// longer than the hardware's watchdog takes.
const SETTLE_TIME: Duration = Duration::from_secs(90);
/// Work that begins later than this after the agent is no part of a boot, and a job that has run
/// for this long does not keep its board down.
const BOOT_TIME: Duration = Duration::from_secs(1_800);
/// Work with this many tries is suspected of resetting the board.
const SUSPECT_TRIES: usize = 3;
/// The pauses of a job, from its [`SUSPECT_TRIES`] on. The last fits into a working day.
const JOB_PAUSE_MINUTES: [u64; 3] = [5, 30, 180];
/// Those of a container. It gets one more try, without the jobs and the other suspects, and its
/// pauses never end together with a job's. That tells the cause from those that only ran beside it.
const CONTAINER_PAUSE_MINUTES: [u64; 4] = [0, 10, 60, 360];
/// Those of the agent. They only spare the card, because nobody reaches a board without its agent.
const AGENT_PAUSE_SECONDS: [u64; 4] = [0, 5, 10, 30];
/// A pause renews its notice this often, so that the notice ends when nobody waits any more.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);

static GUARD: OnceLock<Arc<Guard>> = OnceLock::new();

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Agent,
    Container,
    Job,
}

struct Work {
    kind: Kind,
    /// Names it for the owner.
    name: String,
    /// The name of its files.
    key: String,
}

impl Work {
    fn new(kind: Kind, name: &str, version: &str) -> Self {
        let sum = crc32c::crc32c(format!("{name}\n{version}").as_bytes());
        Self {
            kind,
            name: name.to_owned(),
            key: format!("{sum:08x}"),
        }
    }

    fn agent() -> Self {
        Self::new(Kind::Agent, "the agent", "")
    }

    /// Returns for how long after the agent's start it may not begin.
    fn pause(&self, tries: usize) -> Duration {
        let (steps, unit_seconds): (&[u64], u64) = match self.kind {
            Kind::Agent => (&AGENT_PAUSE_SECONDS, 1),
            Kind::Container => (&CONTAINER_PAUSE_MINUTES, 60),
            Kind::Job => (&JOB_PAUSE_MINUTES, 60),
        };
        let step = tries.checked_sub(SUSPECT_TRIES);
        let units = step.map_or(0, |step| steps[step.min(steps.len() - 1)]);
        Duration::from_secs(units * unit_seconds)
    }

    fn describe(&self, tries: usize, left: Duration) -> String {
        let name = &self.name;
        if self.kind == Kind::Agent {
            return format!(
                "the agent or its board has stopped {tries} times in a row right after starting: \
                 check the power supply, and read \"skep node shell BOARD journalctl -u skep\""
            );
        }
        format!(
            "{name} is paused for another {} min, because the board was reset {tries} times in a \
             row while it ran: check it and the power supply; \"skep node reboot BOARD\" tries again at once",
            left.as_secs().div_ceil(60)
        )
    }
}

/// A warning in the run directory, where the process of a USB stick can leave one too.
#[derive(Serialize, Deserialize)]
struct Notice {
    text: String,
    until: Millis,
}

struct Guard {
    tries_dir: PathBuf,
    notices_dir: PathBuf,
    /// The last agent did not stop in order.
    follows_reset: bool,
    started: Instant,
    last_container_start: Mutex<Instant>,
    is_shutdown_ordered: AtomicBool,
    /// The keys that have a try of this process. It is locked while their files change.
    counted: smol::lock::Mutex<BTreeSet<String>>,
    /// A suspected container has it until it has settled.
    turn: Arc<smol::lock::Mutex<()>>,
}

impl Guard {
    fn new(data_dir: &Path, run_dir: &Path, follows_reset: bool) -> Self {
        let mut guard = Self {
            tries_dir: data_dir.join("tries"),
            notices_dir: run_dir.join("paused"),
            follows_reset,
            started: Instant::now(),
            last_container_start: Mutex::new(Instant::now()),
            is_shutdown_ordered: AtomicBool::new(false),
            counted: smol::lock::Mutex::default(),
            turn: Arc::default(),
        };
        guard.follows_reset |= guard.tries(&Work::agent()).count() > 0;
        guard
    }

    fn tries(&self, work: &Work) -> Tries {
        Tries::new(self.tries_dir.join(&work.key))
    }

    /// Returns 0 if this process has begun the work already, as for a service's second task.
    async fn earlier_tries(&self, work: &Work) -> usize {
        let counted = self.counted.lock().await;
        if counted.contains(&work.key) {
            return 0;
        }
        let tries = self.tries(work);
        unblock(move || tries.count()).await
    }

    fn pause_left(&self, work: &Work, tries: usize) -> Duration {
        work.pause(tries).saturating_sub(self.started.elapsed())
    }

    async fn notify(&self, work: &Work, text: String, duration: Duration) {
        let dir = self.notices_dir.clone();
        let path = dir.join(&work.key);
        let until = monotonic().plus(duration.as_secs() * 1_000);
        let written = unblock(move || {
            fs::create_dir_all(dir)?;
            disk::write_record(&path, &Notice { text, until }, Durability::Cached)
        });
        if let Err(error) = written.await {
            log::debug!("no warning tells of a pause: {error}");
        }
    }

    /// Returns the earlier tries, once their pause is over.
    async fn wait(&self, work: &Work) -> usize {
        let tries = self.earlier_tries(work).await;
        let mut left = self.pause_left(work, tries);
        if !left.is_zero() {
            log::warn!("{}", work.describe(tries, left));
        }
        while !left.is_zero() {
            // Nobody can read the agent's notice before its pause has ended.
            let duration = match work.kind {
                Kind::Agent => SETTLE_TIME,
                Kind::Container | Kind::Job => 2 * NOTICE_INTERVAL,
            };
            self.notify(work, work.describe(tries, left), duration)
                .await;
            Timer::after(left.min(NOTICE_INTERVAL)).await;
            left = self.pause_left(work, tries);
        }
        tries
    }

    /// Returns whether it has added a try, which the caller must clear.
    async fn count(&self, work: &Work, earlier_tries: usize) -> bool {
        let is_in_doubt = self.follows_reset && self.started.elapsed() < BOOT_TIME;
        let mut counted = self.counted.lock().await;
        if (earlier_tries == 0 && !is_in_doubt) || counted.contains(&work.key) {
            return false;
        }
        let tries = self.tries(work);
        // A full or read-only card must not keep the application from starting.
        if let Err(error) = unblock(move || tries.add()).await {
            log::warn!("the tries of {} are not counted: {error}", work.name);
        }
        counted.insert(work.key.clone())
    }

    async fn clear(&self, work: &Work) {
        let mut counted = self.counted.lock().await;
        let tries = self.tries(work);
        unblock(move || tries.clear()).await;
        // A container that keeps exiting would otherwise write to the card at each restart.
        if work.kind == Kind::Job {
            counted.remove(&work.key);
        }
    }

    async fn admit(self: Arc<Self>, work: Work) {
        let tries = self.wait(&work).await;
        let mut turn = None;
        if work.kind == Kind::Container && tries >= SUSPECT_TRIES {
            turn = Some(self.turn.lock_arc().await);
        }
        *lock(&self.last_container_start) = Instant::now();
        if self.count(&work, tries).await {
            let settle = async move {
                Timer::after(SETTLE_TIME).await;
                self.clear(&work).await;
                drop(turn);
            };
            spawn(settle).detach();
        }
    }

    async fn begin(self: Arc<Self>, work: Work) -> Job {
        let tries = self.wait(&work).await;
        if !self.count(&work, tries).await {
            return Job { _running: None };
        }
        let (running, ended) = bounded(1);
        // A job may wait for days, as for a network, and the evenings' power cuts are not its fault.
        let follow = async move {
            with_timeout(BOOT_TIME, ended.recv()).await;
            self.clear(&work).await;
        };
        spawn(follow).detach();
        Job {
            _running: Some(running),
        }
    }

    fn warnings(&self) -> Vec<AgentWarning> {
        let entries = fs::read_dir(&self.notices_dir).into_iter().flatten();
        entries
            .filter_map(|entry| disk::read_record::<Notice>(&entry.ok()?.path()).ok()?)
            .filter(|notice| notice.until > monotonic())
            .map(|notice| Topic::BootLoop.warning(notice.text))
            .collect()
    }

    fn stop(&self, is_host_stopping: bool) {
        // A container can also reboot the board in order, through systemd.
        let is_suspicious = is_host_stopping
            && !self.is_shutdown_ordered.load(Ordering::Relaxed)
            && lock(&self.last_container_start).elapsed() < SETTLE_TIME;
        let own = self.tries(&Work::agent());
        if !is_suspicious {
            let _ = fs::remove_dir_all(&self.tries_dir);
            let _ = fs::remove_dir_all(&self.notices_dir);
        } else if own.count() == 0
            && let Err(error) = own.add()
        {
            log::warn!("this early shutdown is not counted: {error}");
        }
    }
}

/// A job that has begun. Dropping it records that the job has ended, with or without success.
#[must_use]
pub struct Job {
    _running: Option<Sender<()>>,
}

/// Turns the counting on for this process. Blocks.
pub fn enable(data_dir: &Path, run_dir: &Path, follows_reset: bool) {
    GUARD.get_or_init(|| Arc::new(Guard::new(data_dir, run_dir, follows_reset)));
}

/// Returns when the agent may start.
pub async fn admit_agent() {
    if let Some(guard) = GUARD.get() {
        Box::pin(guard.clone().admit(Work::agent())).await;
    }
}

/// Returns when a container may start. Another `version` of it has its own tries, so a correction or
/// a rollback need not wait.
pub async fn admit_container(name: &str, version: &str) {
    if let Some(guard) = GUARD.get() {
        let work = Work::new(Kind::Container, name, version);
        Box::pin(guard.clone().admit(work)).await;
    }
}

/// Returns when a job may begin.
pub async fn begin(name: &str) -> Job {
    match GUARD.get() {
        Some(guard) => Box::pin(guard.clone().begin(Work::new(Kind::Job, name, ""))).await,
        None => Job { _running: None },
    }
}

/// Returns why [`begin`] would wait, for a caller that has other things to do meanwhile.
pub async fn pause_of(name: &str) -> Option<String> {
    let guard = GUARD.get()?;
    let work = Work::new(Kind::Job, name, "");
    let tries = guard.earlier_tries(&work).await;
    let left = Some(guard.pause_left(&work, tries)).filter(|left| !left.is_zero())?;
    let text = work.describe(tries, left);
    guard.notify(&work, text.clone(), left).await;
    Some(text)
}

/// Returns one warning for each pause.
pub async fn warnings() -> Vec<AgentWarning> {
    match GUARD.get() {
        Some(guard) => unblock(|| guard.warnings()).await,
        None => Vec::new(),
    }
}

/// Notes that the coming shutdown is skep's own.
pub fn note_ordered_shutdown() {
    if let Some(guard) = GUARD.get() {
        guard.is_shutdown_ordered.store(true, Ordering::Relaxed);
    }
}

/// Forgets all tries, because the agent stops in order. So a reboot from afar ends every pause.
pub async fn stop(is_host_stopping: bool) {
    if let Some(guard) = GUARD.get() {
        unblock(move || guard.stop(is_host_stopping)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use smol::future::{FutureExt as _, block_on};

    struct Board {
        card: tempfile::TempDir,
    }

    impl Board {
        fn new() -> Self {
            Self {
                card: tempfile::tempdir().unwrap(),
            }
        }

        /// Returns the guard of a new boot that has lasted for some minutes.
        fn boot(&self, follows_reset: bool, minutes: u64) -> Arc<Guard> {
            let run_dir = self.card.path().join("run");
            let _ = fs::remove_dir_all(&run_dir);
            let mut guard = Guard::new(self.card.path(), &run_dir, follows_reset);
            guard.started -= Duration::from_secs(60 * minutes);
            Arc::new(guard)
        }
    }

    /// Begins some work that never ends. Returns false if a warning tells of its pause instead.
    fn runs(guard: &Arc<Guard>, kind: Kind, name: &str) -> bool {
        let work = Work::new(kind, name, "");
        let begun = async {
            match kind {
                Kind::Job => std::mem::forget(guard.clone().begin(work).await),
                Kind::Agent | Kind::Container => guard.clone().admit(work).await,
            }
            true
        };
        let paused = async {
            while !guard.warnings().iter().any(|own| own.text.contains(name)) {
                Timer::after(Duration::from_millis(5)).await;
            }
            false
        };
        block_on(begun.or(paused))
    }

    #[test]
    fn work_that_resets_the_board_gets_ever_longer_pauses_that_all_end() {
        for (kind, free_tries, pause_minutes) in [
            (Kind::Job, 3, [5, 30, 180, 180]),
            (Kind::Container, 4, [10, 60, 360, 360]),
        ] {
            let board = Board::new();
            for _ in 0..free_tries {
                let guard = board.boot(true, 0);
                // A service's second task is no further try.
                assert!(runs(&guard, kind, "web") && runs(&guard, kind, "web"));
            }
            for minutes in pause_minutes {
                // Power cuts during the pause do not lengthen it, and other work goes on.
                for _ in 0..5 {
                    assert!(!runs(&board.boot(true, minutes - 1), kind, "web"));
                }
                let other = format!("db{minutes}");
                assert!(runs(&board.boot(true, 0), kind, &other));
                assert!(runs(&board.boot(true, minutes), kind, "web"), "{kind:?}");
            }
        }
    }

    #[test]
    fn ordinary_boots_write_nothing_and_progress_clears_the_tries_of_a_power_cut() {
        for kind in [Kind::Agent, Kind::Container, Kind::Job] {
            let board = Board::new();
            assert!(runs(&board.boot(false, 0), kind, "web"));
            assert!(runs(&board.boot(true, 60), kind, "web"));
            assert_eq!(fs::read_dir(board.card.path()).unwrap().count(), 0);
            for _evening in 0..10 {
                let guard = board.boot(true, 0);
                assert!(runs(&guard, kind, "web"), "{kind:?}");
                block_on(guard.clear(&Work::new(kind, "web", "")));
            }
        }
    }

    #[test]
    fn a_stop_ends_the_pauses_unless_a_container_may_have_caused_it() {
        for (is_host_stopping, is_ordered, ends_pause) in [
            (false, false, true),
            (true, true, true),
            (true, false, false),
        ] {
            let board = Board::new();
            let has_paused = (0..6).any(|_| {
                let guard = board.boot(false, 0);
                let is_paused = !runs(&guard, Kind::Container, "web");
                guard.stop(true);
                is_paused
            });
            assert!(has_paused);
            let guard = board.boot(false, 0);
            guard
                .is_shutdown_ordered
                .store(is_ordered, Ordering::Relaxed);
            guard.stop(is_host_stopping);
            let is_running = runs(&board.boot(false, 0), Kind::Container, "web");
            assert_eq!(is_running, ends_pause);
        }
    }

    #[test]
    fn suspected_containers_start_one_at_a_time() {
        let board = Board::new();
        for _ in 0..SUSPECT_TRIES {
            let guard = board.boot(true, 0);
            assert!(runs(&guard, Kind::Container, "web") && runs(&guard, Kind::Container, "db"));
        }
        let guard = board.boot(true, 0);
        assert!(runs(&guard, Kind::Container, "web"));
        assert!(guard.turn.try_lock().is_none());
        let guard = board.boot(true, 0);
        assert!(!runs(&guard, Kind::Container, "web") && runs(&guard, Kind::Container, "db"));
    }
}
