//! Keeps each running container's `/etc/resolv.conf` in sync with the node's.
//!
//! Containers may start before DHCP has completed, and a node may move to another network.
//!
//! Invariant: a file that the container has edited is not changed.

use super::{NetworkService, attach_request};
use crate::container::Container;
use skep_base::disk::{self, Durability};
use skep_base::error::Result;
use skep_base::reactor::Timer;
use skep_network::{LiveContainer, Network};
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Poll interval for the node's resolver files.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

impl NetworkService {
    /// Polls for resolver changes for the lifetime of the agent.
    pub async fn watch_resolvers(self) {
        // `done` holds the runs that are up to date with `seen`. A container that was starting
        // during a change is not in it, and is handled in the next round.
        let mut seen = Vec::new();
        let mut done = BTreeSet::new();
        loop {
            Timer::next_tick(POLL_INTERVAL).await;
            let mut running = self.containers.all();
            running.retain(|container| container.lock().state.is_running());
            if running.is_empty() {
                continue;
            }
            let current = Network::resolver_files();
            if current != seen {
                seen = current;
                done = BTreeSet::new();
            }
            for container in running {
                let run = (container.id.clone(), container.lock().state.pid);
                if !done.contains(&run) && self.update_resolv_conf(&container).await {
                    done.insert(run);
                }
            }
            done.retain(|(id, pid)| {
                self.containers
                    .find(id.as_str())
                    .is_ok_and(|other| other.lock().state.pid == *pid)
            });
        }
    }

    /// Updates one container's `resolv.conf`. Returns false if the container is busy.
    async fn update_resolv_conf(&self, container: &Arc<Container>) -> bool {
        let Some(_guard) = container.op_lock.try_lock() else {
            return false;
        };
        let Some(text) = self
            .network
            .refresh_resolv_conf(container.id.as_str())
            .await
        else {
            return true;
        };
        let (before, live) = {
            let mut inner = container.lock();
            let before = std::mem::replace(&mut inner.sandbox.resolv_conf, text);
            let attach = attach_request(&inner.record);
            let sandbox = inner.sandbox.clone();
            (before, LiveContainer { attach, sandbox })
        };
        let dir = self.paths.container_run_dir(container.id.as_str());
        if let Err(error) = skep_base::threads::unblock(move || rewrite(&dir, &before, &live)).await
        {
            log::warn!("container {}: {error}", container.id);
        }
        true
    }
}

fn rewrite(dir: &Path, before: &str, live: &LiveContainer) -> Result<()> {
    let path = dir.join("resolv.conf");
    let text = &live.sandbox.resolv_conf;
    if std::fs::read(&path).is_ok_and(|found| found == before.as_bytes()) {
        // Overwrite in place, because the file is bind-mounted. Truncate last, so it is never
        // empty.
        let written = OpenOptions::new().write(true).open(&path).and_then(|file| {
            file.write_all_at(text.as_bytes(), 0)?;
            file.set_len(text.len() as u64)
        });
        written.map_err(|e| disk::io_error("write", &path, &e))?;
    }
    disk::write_record(&dir.join("live"), live, Durability::Cached)
}
