//! Keeps one connection to a manager, and replaces it when that manager is lost.

use crate::dial::Link;
use crate::{KeyFile, Memory, Stream, search};
use skep_base::clock::with_timeout;
use skep_base::mutex::lock;
use smol::Timer;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// How long a command looks for a manager. It outlasts a stall of Wi-Fi.
const PATIENCE: Duration = Duration::from_secs(6);
/// If the manager has not accepted a stream after this time, a search runs meanwhile.
const SUSPECT_AFTER: Duration = Duration::from_millis(500);
/// How long a manager without a leader is used before a search looks for a better one.
const LEADERLESS_TIME: Duration = Duration::from_secs(5);
/// How long an exit waits for its last packet to leave, in milliseconds.
const CLOSE_WAIT_MS: usize = 50;

/// A client's access to one swarm.
pub struct Session {
    key: KeyFile,
    /// Locked during a search.
    searches: smol::lock::Mutex<Searches>,
    link: Mutex<Option<Arc<Link>>>,
    save: Box<dyn Fn(&Memory) + Send + Sync>,
}

struct Searches {
    memory: Memory,
    /// When the last search ended, and how. Those who waited for it share its outcome.
    last: Option<(Instant, Result<Arc<Link>, String>)>,
}

impl Session {
    /// `save` is called when there is something new to remember for the next run.
    pub fn new(key: KeyFile, memory: Memory, save: Box<dyn Fn(&Memory) + Send + Sync>) -> Self {
        Self {
            key,
            searches: Searches { memory, last: None }.into(),
            link: Mutex::default(),
            save,
        }
    }

    fn link(&self) -> MutexGuard<'_, Option<Arc<Link>>> {
        lock(&self.link)
    }

    /// Finds a manager, and returns its name and address.
    pub async fn connect(&self, patience: Duration) -> io::Result<String> {
        let link = self.search(Instant::now(), patience).await?;
        let addr = link.connection.remote_address();
        Ok(format!("{} at {addr}", link.greeting.hostname))
    }

    /// Finds a manager. If the swarm that this client knows does not answer, it takes another that
    /// was founded with the fleet's keys, and returns that manager's name and address.
    pub async fn connect_or_find_successor(&self) -> io::Result<Option<String>> {
        let Err(error) = self.connect(PATIENCE).await else {
            return Ok(None);
        };
        self.searches.lock().await.memory.forget_swarm();
        self.connect(PATIENCE).await.map(Some).map_err(|_| error)
    }

    /// Opens a stream to a manager's API.
    pub async fn open(&self) -> io::Result<Stream> {
        let began = Instant::now();
        let link = self.link().clone();
        let link = link.filter(|it| it.connection.close_reason().is_none());
        let on_current = async {
            if let Some(link) = &link
                && let Ok((stream, has_leader)) = link.open().await
                && (has_leader || link.since.elapsed() < LEADERLESS_TIME)
            {
                return Ok(stream);
            }
            std::future::pending().await
        };
        let on_next = async {
            if link.is_some() {
                Timer::after(SUSPECT_AFTER).await;
            }
            let link = self.search(began, PATIENCE).await?;
            let opened = with_timeout(PATIENCE, link.open()).await;
            Ok(opened
                .ok_or_else(|| io::Error::other("the manager stopped answering: try again"))??
                .0)
        };
        smol::future::or(on_current, on_next).await
    }

    async fn search(&self, began: Instant, patience: Duration) -> io::Result<Arc<Link>> {
        let mut searches = self.searches.lock().await;
        if let Some((_, found)) = searches.last.as_ref().filter(|(ended, _)| *ended > began) {
            return found.clone().map_err(io::Error::other);
        }
        let found = Box::pin(search::find(&self.key, &searches.memory, patience)).await;
        let found = found.map(Arc::new).map_err(|e| e.to_string());
        if let Ok(link) = &found
            && std::mem::replace(&mut searches.memory, Memory::of(link)) != searches.memory
        {
            (self.save)(&searches.memory);
        }
        *self.link() = found.clone().ok();
        searches.last = Some((Instant::now(), found.clone()));
        found.map_err(io::Error::other)
    }

    /// Tells the manager that this process ends. Otherwise, it would wait for a timeout. Blocks.
    pub fn close(&self) {
        let Some(link) = self.link().take() else {
            return;
        };
        let sent = || link.connection.stats().udp_tx.datagrams;
        let before = sent();
        link.connection.close(0_u8.into(), b"");
        for _ in (0..CLOSE_WAIT_MS).take_while(|_| sent() == before) {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}
