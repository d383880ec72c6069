//! Pulls a task's image from its registry when no node has it.

mod lease;

use super::Images;
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_images::{Hold, Image, Platform, Reference};
use skep_model::{ContainerCreate, FileId, Labels, TaskId};
use skep_oci::task::SERVICE_ID_LABEL;
use skep_registry::Login;
use smol::future::or;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Maximum number of concurrent pulls. More would only delay all of them.
const CONCURRENT_PULLS_MAX: usize = 3;
/// How long pulls fail immediately after a registry did not respond.
const UNREACHABLE_BACKOFF: Duration = Duration::from_secs(10);
/// Longest `Retry-After` that tasks obey: the window of Docker Hub's pull allowance.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 3600);

/// The state of registry pulls: a concurrency limit, and the time and error of each registry that
/// recently failed to respond.
struct PullState {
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
    state: Arc<PullState>,
    service: String,
}

impl PullGuard {
    fn new(state: Arc<PullState>, service: String) -> Self {
        state.services().push(service.clone());
        Self { state, service }
    }
}

impl Drop for PullGuard {
    fn drop(&mut self) {
        let mut services = self.state.services();
        if let Some(at) = services.iter().position(|id| *id == self.service) {
            services.swap_remove(at);
        }
    }
}

impl PullState {
    fn services(&self) -> MutexGuard<'_, Vec<String>> {
        lock(&self.services)
    }

    /// Returns the error of a registry that failed to respond within the last
    /// `UNREACHABLE_BACKOFF`.
    fn recent_failure(&self, registry: &str) -> Option<Error> {
        let mut unreachable = lock(&self.unreachable);
        unreachable.retain(|_, (since, _)| since.elapsed() < UNREACHABLE_BACKOFF);
        unreachable.get(registry).map(|(_, error)| error.clone())
    }

    fn throttled(&self) -> MutexGuard<'_, BTreeMap<Account, (Instant, Error)>> {
        let mut all = lock(&self.throttled);
        all.retain(|_, (until, _)| Instant::now() < *until);
        all
    }

    fn record_failure(&self, registry: String, error: &Error) {
        if error.kind == Kind::Internal {
            let mut unreachable = lock(&self.unreachable);
            unreachable.insert(registry, (Instant::now(), error.clone()));
        }
    }
}

/// Obtains the images of new containers, from their registries if necessary. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Puller {
    images: Images,
    state: Arc<PullState>,
}

impl Puller {
    pub(crate) fn new(images: Images) -> Self {
        Self {
            images,
            state: Arc::default(),
        }
    }

    /// Resolves the image of a new container, and returns a hold that protects it from removal. For
    /// a task, pulls the image if no other node provides it.
    pub(crate) async fn resolve_or_pull(
        &self,
        create: &ContainerCreate,
        platform: Option<&str>,
        task: Option<&TaskId>,
    ) -> Result<(Image, Hold)> {
        let name = &create.config.image;
        if task.is_some()
            && !name.contains('@')
            && let Some(newer) = self.images.cluster.newer_image(name).await
        {
            match self.images.resolve_image(&newer, platform, task).await {
                Ok(found) => return Ok(found),
                Err(error) => log::warn!("using this node's earlier image {name}: {error}"),
            }
        }
        let found = self.images.resolve_image(name, platform, task).await;
        match (found, task) {
            // No node has the image, or none is reachable.
            (Err(absent), Some(task))
                if matches!(absent.kind, Kind::NotFound | Kind::Unavailable)
                    && !self.images.steps.is_superseded(task) =>
            {
                self.pull_image(task, create, absent).await
            }
            (found, _) => found,
        }
    }

    /// Returns the IDs of the services whose images are being pulled.
    pub(super) fn pulling_services(&self) -> Vec<String> {
        self.state.services().clone()
    }

    /// Pulls the image of a task's container. `absent` is the error from the failed lookup.
    ///
    /// # Errors
    /// Returns Docker's `No such image`, followed by the registry's error.
    async fn pull_image(
        &self,
        task: &TaskId,
        create: &ContainerCreate,
        absent: Error,
    ) -> Result<(Image, Hold)> {
        let name = &create.config.image;
        let labels = &create.config.labels;
        let Ok(Reference { domain, .. }) = name.parse() else {
            return Err(absent);
        };
        let permit = self.acquire_pull_permit(task).await?;
        // Another task may have pulled it in the meantime.
        let local = self.images.find_task_image(name).await;
        if local.is_ok() {
            return local;
        }
        let pulled = match self.state.recent_failure(&domain) {
            Some(error) => Err(error),
            None => {
                let pulled = self
                    .pull_with_lease(task, name, &domain, labels, permit)
                    .await;
                pulled.inspect_err(|error| self.state.record_failure(domain, error))
            }
        };
        pulled.map_err(|error| {
            log::info!("image {name}: {error}");
            Error::not_found(format!("{absent}: {error}"))
        })?;
        self.images.find_image(name, None).await
    }

    /// Waits for one of the `CONCURRENT_PULLS_MAX` permits. Fails if the task is no longer desired.
    async fn acquire_pull_permit(&self, task: &TaskId) -> Result<SemaphoreGuard<'_>> {
        let permit = async { Ok(self.state.permits.acquire().await) };
        let cancelled = async { Err(self.images.steps.wait_until_cancelled(task).await) };
        or(permit, cancelled).await
    }

    async fn pull(&self, task: &TaskId, name: &str, registry: &str, labels: &Labels) -> Result<()> {
        let service = labels.get(SERVICE_ID_LABEL).cloned().unwrap_or_default();
        let login = self.fetch_credentials(&service, registry).await;
        let user = login.as_ref().map(|login| login.username.clone());
        let account = (registry.to_owned(), user.unwrap_or_default());
        if let Some((_, throttled)) = self.state.throttled().get(&account) {
            return Err(throttled.clone());
        }
        // Protect the service's rollback image, even if it has no container here right now.
        let _guard = PullGuard::new(self.state.clone(), service);
        log::info!("image {name}: asking its registry");
        let puller = self.clone();
        let task = task.clone();
        let reference = name.to_owned();
        skep_base::threads::unblock(move || {
            let images = &puller.images.store;
            let check_cancelled = &mut |_| {
                if puller.images.steps.is_superseded(&task) {
                    Err(skep_images::Error::conflict(
                        "the task is not wanted any more",
                    ))
                } else {
                    Ok(())
                }
            };
            let platform = Platform::host();
            let pulled = puller.images.registries.pull(
                images,
                &reference,
                Some(&platform),
                login.as_ref(),
                check_cancelled,
            );
            let pulled = pulled.map_err(|failure| {
                let error = Error::from(failure.error);
                if let Some(wait) = failure.retry_after {
                    let until = Instant::now() + wait.min(RETRY_AFTER_MAX);
                    puller
                        .state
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
        match self.images.cluster.fetch_file(&FileId::from(service)).await {
            Ok(file) => credentials_for(registry, &file.content.data),
            Err(error) => {
                log::debug!("no registry credentials for service {service}: {error}");
                None
            }
        }
    }
}

/// Parses a service's credentials, and returns them only if they are for `registry`. The service
/// may have been created with another registry, whose password must not be sent elsewhere.
fn credentials_for(registry: &str, stored: &[u8]) -> Option<Login> {
    let login: Login = serde_json::from_slice(stored).ok()?;
    if !login.is_for(registry) {
        log::info!(
            "pulling from {registry} without the service's credentials, which are for {:?}: \
             \"service update --with-registry-auth\" brings another",
            login.serveraddress
        );
        return None;
    }
    Some(login)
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
