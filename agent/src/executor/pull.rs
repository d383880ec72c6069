//! Pulls a task's image from its registry when no node has it. Also reports which images are in
//! use, so that the store can garbage collect the rest.

use super::Executor;
use super::cluster_requests::Ask;
use super::image::LOOK;
use crate::error::{Error, Kind, Result};
use crate::oci::task::SERVICE_ID_LABEL;
use skep_control::model::{ContainerCreate, FileId, Labels, TaskId};
use skep_images::registry::Login;
use skep_images::{Digest, Hold, Image, InUse, Platform, Reference, Store};
use smol::channel::bounded;
use smol::future::or;
use smol::lock::{Semaphore, SemaphoreGuard};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of concurrent pulls. More would only delay all of them.
const PULLS_AT_ONCE: usize = 3;
/// How long pulls fail immediately after a registry did not respond.
const SILENCE: Duration = Duration::from_secs(10);
/// Longest `Retry-After` that tasks obey: the window of Docker Hub's pull allowance.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(6 * 3600);
/// Interval between disk usage checks.
const TIDY_EVERY: Duration = Duration::from_secs(300);

/// The state of registry pulls: a concurrency limit, and the time and error of each registry that
/// recently failed to respond.
pub(super) struct Pulls {
    places: Semaphore,
    silent: Mutex<BTreeMap<String, (Instant, Error)>>,
    /// The end of each account's `Retry-After` period, and the registry's error.
    throttled: Mutex<BTreeMap<Account, (Instant, Error)>>,
    /// The IDs of services whose images are being pulled, with one entry per pull.
    services: Mutex<Vec<String>>,
}

/// A registry and a user name, which is empty for anonymous pulls.
type Account = (String, String);

impl Default for Pulls {
    fn default() -> Self {
        Self {
            places: Semaphore::new(PULLS_AT_ONCE),
            silent: Mutex::default(),
            throttled: Mutex::default(),
            services: Mutex::default(),
        }
    }
}

/// A guard that marks a service as having a pull in progress.
struct Comes {
    executor: Executor,
    service: String,
}

impl Comes {
    fn new(executor: &Executor, service: String) -> Self {
        executor.0.pulls.services().push(service.clone());
        let executor = executor.clone();
        Self { executor, service }
    }
}

impl Drop for Comes {
    fn drop(&mut self) {
        let mut services = self.executor.0.pulls.services();
        if let Some(at) = services.iter().position(|of| *of == self.service) {
            services.swap_remove(at);
        }
    }
}

impl Pulls {
    fn services(&self) -> MutexGuard<'_, Vec<String>> {
        self.services.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the error of a registry that failed to respond within the last `SILENCE`.
    fn silence(&self, registry: &str) -> Option<Error> {
        let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
        silent.retain(|_, (since, _)| since.elapsed() < SILENCE);
        silent.get(registry).map(|(_, why)| why.clone())
    }

    fn throttled(&self) -> MutexGuard<'_, BTreeMap<Account, (Instant, Error)>> {
        let mut all = self
            .throttled
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, (until, _)| Instant::now() < *until);
        all
    }

    fn note(&self, registry: String, why: &Error) {
        if why.kind == Kind::Internal {
            let mut silent = self.silent.lock().unwrap_or_else(PoisonError::into_inner);
            silent.insert(registry, (Instant::now(), why.clone()));
        }
    }
}

impl Executor {
    /// Pulls the image of a task's container. `absent` is the error from the failed lookup.
    ///
    /// # Errors
    /// Returns Docker's `No such image`, followed by the registry's error.
    pub(super) async fn pull_image(
        &self,
        task: &TaskId,
        create: &ContainerCreate,
        absent: Error,
    ) -> Result<(Image, Hold)> {
        let (name, labels) = (&create.config.image, &create.config.labels);
        let Ok(Reference { domain, .. }) = name.parse() else {
            return Err(absent);
        };
        let place = self.pull_place(task).await?;
        // Another task may have pulled it in the meantime.
        let here = self.find_image(name, None).await;
        if here.is_ok() {
            return here;
        }
        let pulled = match self.0.pulls.silence(&domain) {
            Some(why) => Err(why),
            None => {
                let pulled = self.pull_in_turn(task, name, &domain, labels, place).await;
                pulled.inspect_err(|why| self.0.pulls.note(domain, why))
            }
        };
        pulled.map_err(|why| {
            log::info!("image {name}: {why}");
            Error::not_found(format!("{absent}: {why}"))
        })?;
        self.find_image(name, None).await
    }

    /// Waits for one of the `PULLS_AT_ONCE` permits. Fails if the task is no longer desired.
    pub(super) async fn pull_place(&self, task: &TaskId) -> Result<SemaphoreGuard<'_>> {
        let place = async { Ok(self.pull_places().acquire().await) };
        let unwanted = async { Err(self.overtaken(task).await) };
        or(place, unwanted).await
    }

    pub(super) fn pull_places(&self) -> &Semaphore {
        &self.0.pulls.places
    }

    /// Resolves when a task is no longer desired.
    pub(super) async fn overtaken(&self, task: &TaskId) -> Error {
        while !self.is_overtaken(task) {
            smol::Timer::after(LOOK).await;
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
        let login = self.login(&service, registry).await;
        let user = login.as_ref().map(|login| login.username.clone());
        let account = (registry.to_owned(), user.unwrap_or_default());
        if let Some((_, refusal)) = self.0.pulls.throttled().get(&account) {
            return Err(refusal.clone());
        }
        // Protect the service's rollback image, even if it has no container here right now.
        let _comes = Comes::new(self, service);
        log::info!("image {name}: asking its registry");
        let (executor, task, asked) = (self.clone(), task.clone(), name.to_owned());
        crate::threads::unblock(move || {
            let images = &executor.0.images;
            let is_wanted = &mut |_| match executor.is_overtaken(&task) {
                true => Err(skep_images::Error::conflict(
                    "the task is not wanted any more",
                )),
                false => Ok(()),
            };
            let platform = Platform::host();
            let pulled = images.try_pull(&asked, Some(&platform), login.as_ref(), is_wanted);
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
                images.came_from_registry(&pulled.target, &asked.parse()?)?;
            }
            Ok(())
        })
        .await
    }

    /// Fetches the service's credentials for `registry` from the managers, if it has any.
    async fn login(&self, service: &str, registry: &str) -> Option<Login> {
        match self.0.files.ask(&FileId::from(service)).await {
            Ok(content) => login_for(registry, &content.data),
            Err(error) => {
                log::debug!("no registry credentials for service {service}: {error}");
                None
            }
        }
    }

    /// Starts garbage collection of images that no container here uses and that no service here
    /// would roll back to. `mark` is the disk usage threshold. Call it once, after all containers
    /// are adopted.
    pub(crate) fn keep_images(&self, mark: u8) {
        let mut all = self.all();
        all.sort_by_key(|container| container.life().record.created);
        for container in all {
            let life = container.life();
            if let Ok(image) = life.record.image_id.parse() {
                self.note_image(&image, &life.record.create.config.labels);
            }
        }
        let executor = self.clone();
        let in_use = Box::new(move || executor.images_in_use());
        let executor = self.clone();
        let is_missed = Box::new(move |image| executor.is_missed(image));
        self.0.images.keep_below(mark, in_use, is_missed);
        crate::threads::spawn(tidy(self.0.images.clone())).detach();
    }

    /// Returns whether the cluster still needs an image that is about to be evicted. Blocks until
    /// the response arrives.
    fn is_missed(&self, image: Digest) -> bool {
        let (answer, told) = bounded(1);
        let ask = Ask::Missed { image, answer };
        let asked = self.0.files.asks.send_blocking(ask);
        // If the agent is stopping, keep the image.
        asked.is_err() || told.recv_blocking().unwrap_or(true)
    }

    fn images_in_use(&self) -> InUse {
        let mut in_use = InUse::default();
        in_use.users.extend(self.0.pulls.services().iter().cloned());
        for container in self.all() {
            let life = container.life();
            in_use.images.extend(life.record.image_id.parse::<Digest>());
            let labels = &life.record.create.config.labels;
            in_use.users.extend(labels.get(SERVICE_ID_LABEL).cloned());
        }
        in_use
    }

    /// Records that a container uses `image`. May block on the store.
    pub(super) fn note_image(&self, image: &Digest, labels: &Labels) {
        let service = labels.get(SERVICE_ID_LABEL).map_or("", String::as_str);
        self.0.images.note_use(image, service);
    }
}

/// Parses a service's credentials, and returns them only if they are for `registry`. The service
/// may have been created with another registry, whose password must not be sent elsewhere.
fn login_for(registry: &str, kept: &[u8]) -> Option<Login> {
    let login: Login = serde_json::from_slice(kept).ok()?;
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
async fn tidy(images: Store) {
    loop {
        let store = images.clone();
        if let Err(error) = crate::threads::unblock(move || store.tidy()).await {
            log::warn!("image garbage collection failed: {error}");
        }
        smol::Timer::after(TIDY_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_services_credentials_are_not_sent_to_another_registry() {
        let kept = br#"{"username":"ann","password":"x","serveraddress":"reg.lan:5000"}"#;
        let login = login_for("reg.lan:5000", kept).expect("it is for that one");
        assert_eq!(login.username, "ann");
        assert!(login_for("docker.io", kept).is_none());
    }
}
