//! Executes the engine's steps and reports the results as observations. Steps run in order for each
//! task, and concurrently for different tasks.

use super::Executor;
use super::create::CreateRequest;
use super::data_report::StartOrder;
use super::start_check;
use super::stop::StopOptions;
use crate::container::{Container, Initiator};
use crate::live_configs::Manifest;
use crate::mounts::KeptVolumes;
use crate::observations::{exit_observation, running_observation};
use crate::secrets::RenderedFile;
use skep_backend::{ProjectNetworks, RemoveOptions};
use skep_base::backoff::Backoff;
use skep_base::error::{Error, Kind, Result};
use skep_base::mutex::lock;
use skep_control::template::TaskContext;
use skep_control::worker::{Observation, Step, TaskRun};
use skep_model::data_terms::DataTerms;
use skep_model::{
    ContainerCreate, ContainerId, ContainerOptions, EndpointSpec, HOOKS_OF_LABEL, Hooks, Platform,
    PortConfig, ServiceSpec, TaskId,
};
use skep_oci::task::{self, TaskIdentity};
use std::sync::Arc;
use std::time::Duration;

/// Initial delay before retrying a failed container removal. It doubles on each attempt.
const REMOVE_RETRY_MIN: Duration = Duration::from_secs(1);
/// Maximum retry delay, which keeps retries cheap while a process is stuck in the kernel.
const REMOVE_RETRY_MAX: Duration = Duration::from_secs(300);

impl Executor {
    /// Runs a step in the background, after earlier steps for the same task.
    pub fn perform(&self, step: Step) {
        let Some((key, step)) = self.inner.steps.submit(step) else {
            return;
        };
        let executor = self.clone();
        skep_base::threads::spawn(async move { executor.drain_queue(&key, step).await }).detach();
    }

    async fn drain_queue(&self, key: &str, mut step: Step) {
        loop {
            if let Some(observation) = self.run_step(step).await {
                self.inner.observer.observe(observation).await;
            }
            match self.inner.steps.next(key) {
                Some(next) => step = next,
                None => return,
            }
        }
    }

    async fn run_step(&self, step: Step) -> Option<Observation> {
        match step {
            Step::Prepare(run) => Some(self.prepare(*run).await),
            Step::Start { task, with_terms } => {
                if let Some(run) = with_terms {
                    lock(&self.inner.start_orders).insert(task.clone(), StartOrder::of(&run));
                }
                self.start_task(task).await
            }
            Step::Stop { task, grace_ms } => self.stop_task(task, grace_ms).await,
            Step::Signal { task, signal } => {
                let container = self.inner.containers.owned_by(&task)?;
                // A process that has just exited reports that itself, and the engine stops any other.
                if let Err(error) = self.kill(container.id.as_str(), signal.as_str()).await {
                    log::info!("task {task}: {error}");
                }
                None
            }
            Step::Remove { task } => Some(self.remove_task(task).await),
            Step::RestartLocal { container } => self.restart_local(container).await,
            Step::Measure { task } => self.inner.stats.usage(task).await,
            Step::KeepFiles { files } => {
                let executor = self.clone();
                skep_base::threads::unblock(move || executor.inner.secrets.retain(&files)).await;
                None
            }
        }
    }

    async fn prepare(&self, mut run: TaskRun) -> Observation {
        let task = run.task.clone();
        let existing = self.inner.containers.owned_by(&task);
        if let Some(existing) = &existing
            && !self.inner.secrets.has_lost_files(existing)
        {
            return Observation::Prepared {
                task,
                container: existing.id.clone(),
            };
        }
        let lasting = self.container_to_take_over(&mut run);
        let second_try = lasting.as_ref().map(|_| run.clone());
        let mut created = self.create_with_files(run, existing, lasting.clone()).await;
        // The history may drop a replaced container just as a task returns to it, which then gets a new one.
        if let Some(run) = second_try
            && created.is_err()
            && lasting
                .as_deref()
                .is_some_and(super::takeover::is_being_removed)
        {
            created = Box::pin(self.create_with_files(run, None, None)).await;
        }
        match created {
            Ok(container) => Observation::Prepared {
                task,
                container: container.id.clone(),
            },
            Err(error) => {
                if let Some(lasting) = lasting {
                    lasting.notify_start(&Err(error.clone()));
                }
                let message = error.message;
                Observation::Rejected { task, message }
            }
        }
    }

    /// Creates a task's container, unless it is `existing` or the task can take `lasting` over, and
    /// fetches its secrets and configs.
    async fn create_with_files(
        &self,
        mut run: TaskRun,
        existing: Option<Arc<Container>>,
        lasting: Option<Arc<Container>>,
    ) -> Result<Arc<Container>> {
        let secrets = &self.inner.secrets;
        let context = template_context(&run);
        let spec = &mut run.spec.container_spec;
        context.fill(spec).map_err(Error::invalid)?;
        let files = secrets.fetch_task_files(&run.task, spec, &context).await?;
        let manifest = Manifest::new(&context, &spec.env, &files);
        let container = match existing {
            Some(existing) => secrets.rewrite_files(existing, files).await?,
            None => {
                let mut request = to_create_request(run, files);
                self.check_has_no_twin(&request.create)?;
                self.resolve_owners(&context.task, &mut request.create.host)
                    .await?;
                if let Some(lasting) = lasting
                    && let Some(image) = self.same_image(&lasting, &request).await?
                {
                    self.prepare_takeover(&lasting, request, image, manifest)
                        .await?;
                    return Ok(lasting);
                }
                self.release_container(&context.task).await;
                self.create_container(request).await?
            }
        };
        if self.inner.images.cluster.is_successor(&context.task).await {
            let checked = container.clone();
            let checked = skep_base::threads::unblock(move || start_check::check(&checked)).await;
            checked.inspect_err(|_| {
                self.inner.images.suspect(&container);
                secrets.remove_files(container.id.as_str());
            })?;
        }
        if let Some(manifest) = manifest {
            let started = self.inner.live_configs.start(&container, manifest).await;
            started.inspect_err(|_| secrets.remove_files(container.id.as_str()))?;
        }
        Ok(container)
    }

    /// Returns the TCP ports that a task's container exposes, or else its other ports, sorted.
    pub fn exposed_ports(&self, task: &TaskId) -> Vec<u16> {
        let Some(container) = self.inner.containers.by_task(task) else {
            return Vec::new();
        };
        let mut tcp = Vec::new();
        let mut others = Vec::new();
        for key in container.lock().record.create.config.exposed_ports.keys() {
            match key.split_once('/').unwrap_or((key, "tcp")) {
                (port, "tcp") => tcp.extend(port.parse::<u16>()),
                (port, _) => others.extend(port.parse::<u16>()),
            }
        }
        let mut ports = if tcp.is_empty() { others } else { tcp };
        ports.sort_unstable();
        ports
    }

    async fn start_task(&self, task: TaskId) -> Option<Observation> {
        let Some(container) = self.inner.containers.by_task(&task) else {
            self.inner.takeovers.cancel(&task);
            return Some(container_gone(task));
        };
        let is_wanted = || !self.inner.steps.is_superseded(&task);
        if !Box::pin(self.admit(&container, is_wanted)).await {
            self.inner.takeovers.cancel(&task);
            container.notify_start(&Err(Error::unavailable("it is not wanted any more")));
            return None;
        }
        let _serial = container.op_lock.lock().await;
        let is_restart = self.inner.takeovers.is_restart(&task);
        let started = async {
            // Boxed, because only a project's tasks get far in it.
            Box::pin(self.take_over(&container, &task)).await?;
            self.start_locked(&container, Initiator::Engine).await
        };
        let started = started.await;
        container.notify_start(&started);
        if is_restart && started.is_ok() {
            self.inner.events.emit(&container, "restart", &[]);
        }
        match started {
            // The start has already sent its observation.
            Ok(()) => None,
            Err(error) if error.kind == Kind::NotModified => Some(running_observation(&container)),
            Err(error) => {
                let code = container.lock().state.exit_code;
                Some(Observation::Exited {
                    task,
                    code,
                    oom: false,
                    message: error.message,
                })
            }
        }
    }

    async fn stop_task(&self, task: TaskId, grace_ms: u64) -> Option<Observation> {
        let Some(container) = self.inner.containers.by_task(&task) else {
            return Some(container_gone(task));
        };
        let _serial = container.op_lock.lock().await;
        // The next task may have taken the container over while this step waited for the lock.
        if container.lock().record.task.as_ref() != Some(&task) {
            return Some(container_gone(task));
        }
        if !container.lock().state.is_running() {
            return exit_observation(&container, false);
        }
        container.lock().state.stopped_by_user = true;
        self.inner.takeovers.note_stop(&container.id);
        let options = StopOptions {
            signal: "",
            grace_ms: Some(i64::try_from(grace_ms).unwrap_or(i64::MAX)),
        };
        match self.stop_with_hooks(&container, options).await {
            Ok(()) => {
                self.inner.events.emit(&container, "stop", &[]);
                // The exit handler sends the observation.
                None
            }
            Err(error) => {
                log::error!("task {task}: {error}");
                None
            }
        }
    }

    /// Removes a task's container, unless another task has it too. Retries until it succeeds, because
    /// the engine sends this step only once.
    async fn remove_task(&self, task: TaskId) -> Observation {
        lock(&self.inner.start_orders).remove(&task);
        if self.release_container(&task).await {
            return Observation::Removed { task };
        }
        let mut backoff = Backoff::new(REMOVE_RETRY_MIN, REMOVE_RETRY_MAX);
        while let Some(container) = self.inner.containers.by_task(&task) {
            let delay = backoff.next_pause();
            let options = RemoveOptions {
                force: true,
                volumes: true,
            };
            match self.remove(container.id.as_str(), options).await {
                Ok(()) => break,
                Err(error) if error.kind == Kind::NotFound => break,
                Err(error) => {
                    let seconds = delay.as_secs();
                    log::error!("task {task}: {error}; trying again in {seconds} s");
                }
            }
            smol::Timer::after(delay).await;
        }
        Observation::Removed { task }
    }

    async fn restart_local(&self, id: ContainerId) -> Option<Observation> {
        let container = match self.inner.containers.find(id.as_str()) {
            Ok(container) => container,
            Err(_) => return Some(Observation::LocalForgotten { container: id }),
        };
        let was_stopped = container.lock().state.stopped_by_user;
        let is_wanted = || {
            let is_stopped = container.lock().state.stopped_by_user;
            is_stopped == was_stopped && self.inner.containers.find(id.as_str()).is_ok()
        };
        if !Box::pin(self.admit(&container, is_wanted)).await {
            return Some(Observation::LocalForgotten { container: id });
        }
        let _serial = container.op_lock.lock().await;
        match self.start_locked(&container, Initiator::Policy).await {
            Ok(()) => None,
            Err(error) if error.kind == Kind::NotModified => Some(running_observation(&container)),
            Err(error) => {
                log::warn!("container {}: restart: {error}", container.id);
                exit_observation(&container, false)
            }
        }
    }
}

fn container_gone(task: TaskId) -> Observation {
    Observation::Exited {
        task,
        code: 0,
        oom: false,
        message: "the container is gone".into(),
    }
}

/// Returns the values that templates in a task's spec can use.
fn template_context(run: &TaskRun) -> TaskContext {
    let kernel = rustix::system::uname();
    TaskContext {
        service: run.service.clone(),
        service_name: run.service_name.clone(),
        service_labels: run.service_labels.clone(),
        node: run.node.clone(),
        hostname: kernel.nodename().to_string_lossy().into_owned(),
        platform: Platform {
            architecture: skep_images::Platform::machine(),
            os: "linux".into(),
        },
        task: run.task.clone(),
        task_name: run.name.clone(),
        slot: run.slot,
    }
}

fn project_networks(run: &TaskRun) -> ProjectNetworks {
    let listed = &run.spec.networks;
    let mut ingress_networks: Vec<String> = run
        .addresses
        .iter()
        .map(|address| address.network.to_string())
        .filter(|network| listed.iter().all(|listed| listed.target != *network))
        .collect();
    ingress_networks.dedup();
    let ingress_ports = run.ports.iter().filter(|port| port.publish_mode != "host");
    ProjectNetworks {
        first_network: listed
            .first()
            .map(|network| network.target.clone())
            .unwrap_or_default(),
        ingress_networks,
        ingress_ports: ingress_ports.cloned().collect(),
        sees_all_nodes: run.slot != 0,
    }
}

/// Converts a task to a container creation request.
fn to_create_request(run: TaskRun, files: Vec<RenderedFile>) -> CreateRequest {
    let host_ports: Vec<PortConfig> = run
        .ports
        .iter()
        .filter(|port| port.publish_mode == "host")
        .cloned()
        .collect();
    let networks = skep_model::is_compose(&run.service_labels).then(|| project_networks(&run));
    let spec = ServiceSpec {
        name: run.service_name.clone(),
        labels: run.service_labels.clone(),
        task_template: run.spec,
        endpoint_spec: Some(EndpointSpec {
            mode: String::new(),
            ports: run.ports,
        }),
        ..ServiceSpec::default()
    };
    let identity = TaskIdentity {
        service_id: run.service.as_str(),
        service_name: &run.service_name,
        task_id: run.task.as_str(),
        slot: run.slot,
        node_id: run.node.as_str(),
    };
    let create: ContainerCreate = task::container_create(&spec, identity, &run.addresses);
    let platform = ContainerOptions::of(&run.service_labels).platform;
    let terms = DataTerms::of(&run.service_labels);
    let may_start_empty = terms.copies.values().any(|copy| copy.may_start_empty);
    CreateRequest {
        name: run.name,
        create,
        platform_name: (!platform.is_empty()).then_some(platform),
        task: Some(run.task),
        host_ports,
        files,
        networks,
        only_networks: terms.only_networks,
        hooks: Hooks::of(&run.service_labels),
        hooks_of: run
            .service_labels
            .get(HOOKS_OF_LABEL)
            .cloned()
            .unwrap_or_default(),
        needs_its_data: skep_model::needs_its_data(&run.service_labels, run.slot)
            && !may_start_empty,
        assignment: Some(run.assignment),
        kept_volumes: skep_model::replication::keeps_volumes(&run.service_labels).then_some(
            KeptVolumes {
                service: run.service,
                service_name: run.service_name,
                slot: run.slot,
            },
        ),
        fence_timing: skep_model::is_fenced(&run.service_labels).then(|| {
            skep_model::FenceTiming::of(&run.service_labels, &spec.task_template.container_spec)
        }),
    }
}
