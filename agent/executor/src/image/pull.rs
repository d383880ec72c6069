//! Pulls a task's image from its registry when no node has it. Also reports which images are in
//! use, so that the store can garbage collect the rest.

use super::CANCEL_POLL_INTERVAL;
use crate::Executor;
use crate::cluster_requests::ClusterRequest;
use skep_base::error::{Error, Kind, Result};
use skep_control::model::{ContainerCreate, FileId, Labels, TaskId};
use skep_images::registry::Login;
use skep_images::{Digest, Hold, Image, InUse, Platform, Reference, Store};
use skep_oci::task::SERVICE_ID_LABEL;
use smol::channel::bounded;
use smol::future::or;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of concurrent pulls. More would only delay all of them.
const CONCURRENT_PULLS_MAX: usize = 3;
/// How long pulls fail immediately after a registry did not respond.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(10);
/// Longest `Retry-After` that tasks obey: the window of Docker Hub's pull allowance.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 3600);
/// Interval between disk usage checks.
const GC_INTERVAL: Duration = Duration::from_secs(300);

/// The state of registry pulls: a concurrency limit, and the time and error of each registry that
/// recently failed to respond.
pub(crate) struct PullState {
    permits: Semaphore,
    unreachable: Mutex<BTreeMap<String, (Instant, Error)>>,
    /// The end of each account's `Retry-After` period, and the registry's error.
    throttled: Mutex<BTreeMap<Account, (Instant, Error)>>,
    /// The IDs of services whose images are being pulled, with one entry per pull.
    services: Mutex<Vec<String>>,
}

/// A registry and a user name, which is empty for anonymous pulls.
type Account = (String, String);

impl Default for PullState {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENT_PULLS_MAX),
            unreachable: Mutex::default(),
            throttled: Mutex::default(),
            services: Mutex::default(),
        }
    }
}

/// A guard that marks a service as having a pull in progress.
struct PullGuard {
    executor: Executor,
    service: String,
}

impl PullGuard {
    fn new(executor: &Executor, service: String) -> Self {
        executor.0.pulls.services().push(service.clone());
        let executor = executor.clone();
        Self { executor, service }
    }
}

impl Drop for PullGuard {
    fn drop(&mut self) {
        let mut services = self.executor.0.pulls.services();
        if let Some(at) = services.iter().position(|id| *id == self.service) {
            services.swap_remove(at);
        }
    }
}

impl PullState {
    fn services(&self) -> MutexGuard<'_, Vec<String>> {
        self.services.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the error of a registry that failed to respond within the last `UNREACHABLE_BACKOFF`.
    fn recent_failure(&self, registry: &str) -> Option<Error> {
        let mut unreachable = self
            .unreachable
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        unreachable.retain(|_, (since, _)| since.elapsed() < UNREACHABLE_BACKOFF);
        unreachable.get(registry).map(|(_, error)| error.clone())
    }

    fn throttled(&self) -> MutexGuard<'_, BTreeMap<Account, (Instant, Error)>> {
        let mut all = self
            .throttled
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (until, _)| Instant::now() < *until);
        all
    }

    fn record_failure(&self, registry: String, error: &Error) {
        if error.kind == Kind::Internal {
            let mut unreachable = self
                .unreachable
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            unreachable.insert(registry, (Instant::now(), error.clone()));
        }
    }
}

impl Executor {
    /// Pulls the image of a task's container. `absent` is the error from the failed lookup.
    ///
    /// # Errors
    /// Returns Docker's `No such image`, followed by the registry's error.
    pub(crate) async fn pull_image(
        &self,
        task: &TaskId,
        create: &ContainerCreate,
        absent: Error,
    ) -> Result<(Image, Hold)> {
        let (name, labels) = (&create.config.image, &create.config.labels);
        let Ok(Reference { domain, .. }) = name.parse() else {
            return Err(absent);
        };
        let permit = self.acquire_pull_permit(task).await?;
        // Another task may have pulled it in the meantime.
        let local = self.find_image(name, None).await;
        if local.is_ok() {
            return local;
        }
        let pulled = match self.0.pulls.recent_failure(&domain) {
            Some(error) => Err(error),
            None => {
                let pulled = self
                    .pull_with_lease(task, name, &domain, labels, permit)
                    .await;
                pulled.inspect_err(|error| self.0.pulls.record_failure(domain, error))
            }
        };
        pulled.map_err(|error| {
            log::info!("image {name}: {error}");
            Error::not_found(format!("{absent}: {error}"))
        })?;
        self.find_image(name, None).await
    }

    /// Waits for one of the `CONCURRENT_PULLS_MAX` permits. Fails if the task is no longer desired.
    pub(super) async fn acquire_pull_permit(&self, task: &TaskId) -> Result<SemaphoreGuard<'_>> {
        let permit = async { Ok(self.pull_permits().acquire().await) };
        let cancelled = async { Err(self.wait_until_cancelled(task).await) };
        or(permit, cancelled).await
    }

    pub(super) fn pull_permits(&self) -> &Semaphore {
        &self.0.pulls.permits
    }

    /// Resolves when a task is no longer desired.
    pub(super) async fn wait_until_cancelled(&self, task: &TaskId) -> Error {
        while !self.is_superseded(task) {
            smol::Timer::after(CANCEL_POLL_INTERVAL).await;
        }
        Error::unavailable("it is not wanted any more")
    }

    pub(super) async fn pull(
        &self,
        task: &TaskId,
        name: &str,
        registry: &str,
        labels: &Labels,
    ) -> Result<()> {
        let service = labels.get(SERVICE_ID_LABEL).cloned().unwrap_or_default();
        let login = self.fetch_credentials(&service, registry).await;
        let user = login.as_ref().map(|login| login.username.clone());
        let account = (registry.to_owned(), user.unwrap_or_default());
        if let Some((_, throttled)) = self.0.pulls.throttled().get(&account) {
            return Err(throttled.clone());
        }
        // Protect the service's rollback image, even if it has no container here right now.
        let _guard = PullGuard::new(self, service);
        log::info!("image {name}: asking its registry");
        let (executor, task, reference) = (self.clone(), task.clone(), name.to_owned());
        skep_base::threads::unblock(move || {
            let images = &executor.0.images;
            let check_cancelled = &mut |_| match executor.is_superseded(&task) {
                true => Err(skep_images::Error::conflict(
                    "the task is not wanted any more",
                )),
                false => Ok(()),
            };
            let platform = Platform::host();
            let pulled =
                images.try_pull(&reference, Some(&platform), login.as_ref(), check_cancelled);
            let pulled = pulled.map_err(|failure| {
                let error = Error::from(failure.error);
                if let Some(wait) = failure.retry_after {
                    let until = Instant::now() + wait.min(RETRY_AFTER_MAX);
                    executor
                        .0
                        .pulls
                        .throttled()
                        .insert(account, (until, error.clone()));
                }
                error
            })?;
            if !pulled.was_brought {
                images.came_from_registry(&pulled.target, &reference.parse()?)?;
            }
            Ok(())
        })
        .await
    }

    /// Fetches the service's credentials for `registry` from the managers, if it has any.
    async fn fetch_credentials(&self, service: &str, registry: &str) -> Option<Login> {
        match self.0.files.fetch(&FileId::from(service)).await {
            Ok(content) => credentials_for(registry, &content.data),
            Err(error) => {
                log::debug!("no registry credentials for service {service}: {error}");
                None
            }
        }
    }

    /// Starts garbage collection of images that no container here uses and that no service here
    /// would roll back to. `threshold` is the disk usage threshold. Call it once, after all containers
    /// are adopted.
    pub fn start_image_gc(&self, threshold: u8) {
        let mut all = self.all();
        all.sort_by_key(|container| container.lock().record.created);
        for container in all {
            let inner = container.lock();
            if let Ok(image) = inner.record.image_id.parse() {
                self.record_image_use(&image, &inner.record.create.config.labels);
            }
        }
        let executor = self.clone();
        let in_use = Box::new(move || executor.images_in_use());
        let executor = self.clone();
        let must_keep = Box::new(move |image| executor.must_keep_image(image));
        self.0.images.keep_below(threshold, in_use, must_keep);
        skep_base::threads::spawn(run_image_gc(self.0.images.clone())).detach();
    }

    /// Returns whether the cluster still needs an image that is about to be evicted. Blocks until
    /// the response arrives.
    fn must_keep_image(&self, image: Digest) -> bool {
        let (reply, reply_rx) = bounded(1);
        let request = ClusterRequest::MustKeep { image, reply };
        let sent = self.0.files.requests.send_blocking(request);
        // If the agent is stopping, keep the image.
        sent.is_err() || reply_rx.recv_blocking().unwrap_or(true)
    }

    fn images_in_use(&self) -> InUse {
        let mut in_use = InUse::default();
        in_use.users.extend(self.0.pulls.services().iter().cloned());
        for container in self.all() {
            let inner = container.lock();
            in_use
                .images
                .extend(inner.record.image_id.parse::<Digest>());
            let labels = &inner.record.create.config.labels;
            in_use.users.extend(labels.get(SERVICE_ID_LABEL).cloned());
        }
        in_use
    }

    /// Records that a container uses `image`. May block on the store.
    pub(crate) fn record_image_use(&self, image: &Digest, labels: &Labels) {
        let service = labels.get(SERVICE_ID_LABEL).map_or("", String::as_str);
        self.0.images.note_use(image, service);
    }
}

/// Parses a service's credentials, and returns them only if they are for `registry`. The service
/// may have been created with another registry, whose password must not be sent elsewhere.
fn credentials_for(registry: &str, stored: &[u8]) -> Option<Login> {
    let login: Login = serde_json::from_slice(stored).ok()?;
    if !login.is_for(registry) {
        log::info!(
            "registry {registry} is asked without the service's login, which is for {:?}: \
             \"service update --with-registry-auth\" brings another",
            login.serveraddress
        );
        return None;
    }
    Some(login)
}

/// Runs image garbage collection periodically, because other data can fill the disk too.
async fn run_image_gc(images: Store) {
    loop {
        let store = images.clone();
        if let Err(error) = skep_base::threads::unblock(move || store.tidy()).await {
            log::warn!("image garbage collection failed: {error}");
        }
        smol::Timer::after(GC_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_services_credentials_are_not_sent_to_another_registry() {
        let stored = br#"{"username":"ann","password":"x","serveraddress":"reg.lan:5000"}"#;
        let login = credentials_for("reg.lan:5000", stored).expect("it is for that one");
        assert_eq!(login.username, "ann");
        assert!(credentials_for("docker.io", stored).is_none());
    }
}
