//! Decides whether a container starts although its log server is down, and warns while it is.
//!
//! The rule: a service that has run on this node with the same log options starts, as it would
//! have gone on running. Any other start fails as in Docker, so that a wrong address fails its
//! deploy.

use super::{Opened, Unreachable, open};
use crate::container::index::ContainerIndex;
use crate::container::record::Record;
use crate::paths::Paths;
use skep_base::error::Result;
use skep_base::mutex::lock;
use skep_base::threads::unblock;
use skep_model::{ContainerId, WallTime};
use skep_oci::task::SERVICE_ID_LABEL;
use skep_shim::logs::Options;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How long `info` waits to learn whether the servers are back. A server on the LAN answers
/// sooner, and a later answer counts for the next request.
const PROBE_WAIT: Duration = Duration::from_millis(300);

/// Opens the logs of containers that start. Cheap to clone.
#[derive(Clone)]
pub(crate) struct LogServers {
    containers: ContainerIndex,
    paths: Paths,
    /// The containers that started without their server. It has at most one entry for each.
    outages: Arc<Mutex<BTreeMap<ContainerId, Unreachable>>>,
    is_probing: Arc<AtomicBool>,
}

impl LogServers {
    pub(crate) fn new(containers: ContainerIndex, paths: Paths) -> Self {
        Self {
            containers,
            paths,
            outages: Arc::default(),
            is_probing: Arc::default(),
        }
    }

    /// Returns the log options of a container that is about to start.
    pub(crate) async fn open(&self, record: Record) -> Result<Options> {
        let servers = self.clone();
        unblock(move || servers.open_blocking(&record)).await
    }

    fn open_blocking(&self, record: &Record) -> Result<Options> {
        lock(&self.outages).remove(&record.id);
        let Opened { options, failure } = open(record, self.paths.json_log_path(record))?;
        if let Some(failure) = failure {
            if !self.has_run(record) {
                return Err(super::driver_error(&failure.reason));
            }
            log::warn!("{}", warning(&record.name, &failure));
            lock(&self.outages).insert(record.id.clone(), failure);
        }
        Ok(options)
    }

    fn has_run(&self, record: &Record) -> bool {
        self.containers.all().iter().any(|container| {
            let inner = container.lock();
            inner.state.started_at != WallTime::default() && logs_alike(record, &inner.record)
        })
    }

    /// Returns a warning for each running container whose lines do not reach its log server.
    pub(crate) async fn warnings(&self) -> Vec<String> {
        if lock(&self.outages).is_empty() {
            return Vec::new();
        }
        if !self.is_probing.swap(true, Ordering::AcqRel) {
            let servers = self.clone();
            let mut probe = unblock(move || {
                servers.forget_ended_outages();
                servers.is_probing.store(false, Ordering::Release);
            });
            let timeout = async {
                smol::Timer::after(PROBE_WAIT).await;
            };
            smol::future::or(&mut probe, timeout).await;
            probe.detach();
        }
        let outages = lock(&self.outages).clone();
        let running = outages.iter().filter_map(|(id, failure)| {
            let container = self.containers.find(id.as_str()).ok()?;
            let inner = container.lock();
            let is_running = inner.state.is_running();
            is_running.then(|| warning(&inner.record.name, failure))
        });
        running.collect()
    }

    /// Forgets the containers that are gone, and those whose shim can reach the server again.
    /// Blocks while it connects.
    fn forget_ended_outages(&self) {
        let outages = lock(&self.outages).clone();
        for (id, failure) in outages {
            let has_ended = match self.containers.find(id.as_str()) {
                Ok(container) => {
                    let is_running = container.lock().state.is_running();
                    let record = container.lock().record.clone();
                    is_running && is_back(&record, &failure)
                }
                Err(_) => true,
            };
            if has_ended {
                lock(&self.outages).remove(&id);
            }
        }
    }
}

/// Returns whether both containers are tasks of one service, with the same log options.
fn logs_alike(one: &Record, other: &Record) -> bool {
    let service = one.create.config.labels.get(SERVICE_ID_LABEL);
    one.task.is_some()
        && service == other.create.config.labels.get(SERVICE_ID_LABEL)
        && one.create.host.log_config == other.create.host.log_config
}

/// Returns whether the server answers at the address that the container's shim keeps trying.
fn is_back(record: &Record, failure: &Unreachable) -> bool {
    let Some(address) = failure.address.as_deref() else {
        return false;
    };
    open(record, None).is_ok_and(|opened| {
        let remote = opened.options.remote;
        opened.failure.is_none() && remote.is_some_and(|remote| remote.address == *address)
    })
}

fn warning(container: &str, failure: &Unreachable) -> String {
    let remedy = match failure.address {
        Some(_) => "start the server, and the container reconnects",
        None => "start the server, and then restart the container",
    };
    format!(
        "container {container} has started without its log server, so its lines stay on this \
         node: {}: {remedy}",
        failure.reason
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::Container;
    use crate::container::record::State;
    use crate::paths::Settings;
    use rustix::net::{self, AddressFamily, SocketType};
    use std::net::SocketAddr;

    fn task(id: &str, service: &str, driver: &str, address: &str) -> Record {
        let mut record = Record {
            id: id.into(),
            name: id.into(),
            task: Some(id.into()),
            ..Record::default()
        };
        let labels = &mut record.create.config.labels;
        labels.insert(SERVICE_ID_LABEL.into(), service.into());
        let log = &mut record.create.host.log_config;
        log.kind = driver.into();
        log.config
            .insert(format!("{driver}-address"), address.into());
        record
    }

    /// Returns the log servers of a node on which `record` runs.
    fn node_with(record: &Record) -> LogServers {
        let mut state = State::default();
        state.set_running(7, WallTime(1));
        let containers = ContainerIndex::default();
        let container = Container::new("/data/tasks/x".into(), record.clone(), state);
        containers.insert(Arc::new(container));
        let paths = Paths::new(Settings {
            data_dir: "/data".into(),
            run_dir: "/run/skep".into(),
            cgroup_parent: String::new(),
            json_logs: false,
            may_change: |_| false,
        });
        LogServers::new(containers, paths)
    }

    #[test]
    fn only_a_service_that_has_run_starts_without_its_server() {
        for driver in ["syslog", "gelf"] {
            // A socket that is bound refuses connections until it listens.
            let server = net::socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
            net::bind(&server, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
            let bound = SocketAddr::try_from(net::getsockname(&server).unwrap()).unwrap();
            let address = format!("tcp://{bound}");
            let earlier = task("earlier", "web", driver, &address);
            let servers = node_with(&earlier);

            let mut standalone = earlier.clone();
            standalone.task = None;
            for refused in [
                standalone,
                task("new", "other", driver, &address),
                task("new", "web", driver, &format!("{address}/")),
            ] {
                let error = servers.open_blocking(&refused).unwrap_err();
                assert!(error.message.contains("connection refused"), "{error}");
            }
            for record in [task("next", "web", driver, &address), earlier] {
                let options = servers.open_blocking(&record).unwrap();
                assert!(options.remote.is_some() && options.max_size > 0);
            }

            let warnings = smol::block_on(servers.warnings());
            assert_eq!(warnings.len(), 1, "only one of them runs: {warnings:?}");
            assert!(warnings[0].contains("reconnects"), "{warnings:?}");
            net::listen(&server, 8).unwrap();
            servers.forget_ended_outages();
            assert!(lock(&servers.outages).is_empty());
        }
    }

    #[test]
    fn without_an_address_the_log_is_local_until_a_restart() {
        let dead = tempfile::NamedTempFile::new().unwrap();
        let address = format!("unix://{}", dead.path().display());
        let record = task("web", "web", "syslog", &address);
        let servers = node_with(&record);
        let options = servers.open_blocking(&record).unwrap();
        assert!(options.remote.is_none() && options.max_size > 0);
        let warnings = smol::block_on(servers.warnings());
        assert!(
            warnings[0].contains("restart the container"),
            "{warnings:?}"
        );
    }
}
