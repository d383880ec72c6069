//! The API's operations on this node's networks, including connecting and disconnecting existing
//! containers.

mod legacy_links;
mod resolv_conf;

use crate::container::Container;
use crate::container::index::ContainerIndex;
use crate::container::record::Record;
use crate::container::record_log::RecordLog;
use crate::events::Events;
use crate::paths::Paths;
use crate::project::project_of;
use crate::time::now;
use skep_backend::{NetworkMember, NetworkSnapshot};
use skep_base::disk::{self, Durability};
use skep_base::error::{Error, Result};
use skep_model::{ContainerId, EndpointSettings, NetworkId, NetworkSpec};
use skep_network::{AttachRequest, LiveContainer, Network, NetworkView, Sandbox};
use std::sync::Arc;

/// Keeps the node's networks and the network state of containers consistent. Cheap to clone.
#[derive(Clone)]
pub struct NetworkService {
    network: Network,
    containers: ContainerIndex,
    record_log: Arc<RecordLog>,
    events: Events,
    paths: Paths,
}

impl NetworkService {
    pub(crate) fn new(
        network: Network,
        containers: ContainerIndex,
        record_log: Arc<RecordLog>,
        events: Events,
        paths: Paths,
    ) -> Self {
        Self {
            network,
            containers,
            record_log,
            events,
            paths,
        }
    }

    pub async fn list(&self) -> Vec<NetworkSnapshot> {
        let views = self.network.networks().await;
        views
            .into_iter()
            .map(|view| self.network_snapshot(view))
            .collect()
    }

    pub async fn create(&self, spec: NetworkSpec) -> Result<NetworkId> {
        let name = spec.name.clone();
        let kind = spec.driver.clone();
        let id = self.network.create(spec, now()).await?;
        self.events
            .emit_network_event(&id, &name, &kind, "create", None);
        Ok(id)
    }

    pub async fn remove(&self, name_or_id: &str) -> Result<()> {
        let view = self.network.network(name_or_id).await?;
        let id = view.network.id.clone();
        let spec = view.network.spec.clone();
        self.network.remove(name_or_id).await?;
        self.events
            .emit_network_event(&id, &spec.name, &spec.driver, "destroy", None);
        Ok(())
    }

    /// Reserves the static addresses of all standalone containers, including stopped ones.
    pub(crate) async fn reserve_addresses(&self) {
        let mut fixed = Vec::new();
        for container in self.containers.all() {
            let inner = container.lock();
            let endpoints = inner.record.create.networking.endpoints_config.iter();
            let with_address = endpoints.filter(|(_, settings)| settings.ipam_config.is_some());
            // The leader allocates the addresses of tasks.
            fixed.extend(
                with_address
                    .filter(|_| inner.record.task.is_none())
                    .map(|(a, b)| (a.clone(), b.clone())),
            );
        }
        self.network.reserve(fixed).await;
    }

    pub async fn connect(
        &self,
        network: &str,
        name_or_id: &str,
        settings: EndpointSettings,
    ) -> Result<()> {
        let container = self.containers.find(name_or_id)?;
        let _guard = container.op_lock.lock().await;
        let view = self.network.network(network).await?;
        let name = view.network.spec.name.clone();
        let id = view.network.id.clone();
        if matches!(name.as_str(), "host" | "none") {
            return Err(Error::invalid(format!(
                "container cannot be connected to network {name}: it has no addresses"
            )));
        }
        let (is_running, mut record) = {
            let inner = container.lock();
            (inner.state.is_running(), inner.record.clone())
        };
        let endpoints = &mut record.create.networking.endpoints_config;
        if endpoints.contains_key(&name) || endpoints.contains_key(id.as_str()) {
            // Succeed for a stopped container, as Docker does. Clients check the network's member
            // list first, and it includes only running containers.
            if !is_running {
                return Ok(());
            }
            return Err(Error::forbidden(format!(
                "endpoint with name {} already exists in network {name}",
                record.name
            )));
        }
        endpoints.insert(name.clone(), settings.clone());
        // A container that left its last network has mode `none`. Replace that, or the next start
        // would use only the mode and ignore this network.
        if record.create.host.network_mode == "none" {
            endpoints.remove("none");
            record.create.host.network_mode = name.clone();
        }
        let sandbox = if is_running {
            self.reserve_addresses().await;
            let network = &self.network;
            let joined = network.connect(id.as_str(), container.id.as_str(), settings);
            Some(joined.await?)
        } else {
            None
        };
        self.store_network_change(&container, record, sandbox, &view, "connect")
            .await
    }

    pub async fn disconnect(&self, network: &str, name_or_id: &str, force: bool) -> Result<()> {
        let container = match self.containers.find(name_or_id) {
            Ok(container) => container,
            // A removed container leaves no endpoint behind.
            Err(_) if force => {
                self.network.network(network).await?;
                return Err(Error::not_found(format!("endpoint {name_or_id} not found")));
            }
            Err(error) => return Err(error),
        };
        let _guard = container.op_lock.lock().await;
        let view = self.network.network(network).await?;
        let name = view.network.spec.name.clone();
        let id = view.network.id.clone();
        let (is_running, mut record) = {
            let inner = container.lock();
            (inner.state.is_running(), inner.record.clone())
        };
        let host = &mut record.create.host;
        let mode = match host.network_mode.as_str() {
            "" | "default" => "bridge",
            mode => mode,
        };
        let by_mode = mode == name || mode == id.as_str();
        let endpoints = &mut record.create.networking.endpoints_config;
        let by_name = endpoints.remove(&name).is_some() || endpoints.remove(id.as_str()).is_some();
        if !by_mode && !by_name {
            return Err(Error::forbidden(format!(
                "container {} is not connected to network {name}",
                container.id
            )));
        }
        if by_mode {
            // Another of its networks becomes the primary one, or `none` if there is no other.
            host.network_mode = endpoints
                .keys()
                .next()
                .cloned()
                .unwrap_or_else(|| "none".into());
        }
        let sandbox = if is_running {
            let network = &self.network;
            let left = network.disconnect(id.as_str(), container.id.as_str());
            Some(left.await?)
        } else {
            None
        };
        self.store_network_change(&container, record, sandbox, &view, "disconnect")
            .await
    }

    /// Stores a container's updated record and publishes the network event. `sandbox` is its new
    /// network state, if it is running.
    async fn store_network_change(
        &self,
        container: &Arc<Container>,
        record: Record,
        sandbox: Option<Sandbox>,
        view: &NetworkView,
        action: &str,
    ) -> Result<()> {
        if let Some(sandbox) = sandbox {
            self.replace_sandbox(container, sandbox).await;
        }
        self.record_log.save_record(container, record).await?;
        let id = &view.network.id;
        let spec = &view.network.spec;
        self.events
            .emit_network_event(id, &spec.name, &spec.driver, action, Some(container));
        Ok(())
    }

    /// Applies a running container's new network state: rewrites its `hosts` and `resolv.conf`, and
    /// the record that a restarted agent reads.
    async fn replace_sandbox(&self, container: &Arc<Container>, sandbox: Sandbox) {
        let dir = self.paths.container_run_dir(container.id.as_str());
        let attach = attach_request(&container.lock().record);
        container.lock().sandbox = sandbox.clone();
        let written = skep_base::threads::unblock(move || {
            // Write in place, because these files are bind-mounted into the container.
            for (name, text) in [
                ("hosts", &sandbox.hosts),
                ("resolv.conf", &sandbox.resolv_conf),
            ] {
                let path = dir.join(name);
                std::fs::write(&path, text).map_err(|e| disk::io_error("write", &path, &e))?;
            }
            let live = LiveContainer { attach, sandbox };
            disk::write_record(&dir.join("live"), &live, Durability::Cached)
        })
        .await;
        if let Err(error) = written {
            log::error!("container {}: {error}", container.id);
        }
    }

    fn network_snapshot(&self, view: NetworkView) -> NetworkSnapshot {
        let name = view.network.spec.name.as_str();
        let id = view.network.id.as_str();
        let uses = |container: &Arc<Container>| {
            let inner = container.lock();
            let create = &inner.record.create;
            let mode = create.host.network_mode.as_str();
            let endpoints = &create.networking.endpoints_config;
            mode == name
                || mode == id
                || (matches!(mode, "" | "default") && name == "bridge")
                || endpoints.contains_key(name)
                || endpoints.contains_key(id)
        };
        let users = self
            .containers
            .all()
            .iter()
            .filter(|container| uses(container))
            .count();
        let with_length = |address: &str, length: u8| {
            if address.is_empty() {
                String::new()
            } else {
                format!("{address}/{length}")
            }
        };
        let containers = view
            .members
            .iter()
            .map(|(id, member)| {
                let endpoint = &member.endpoint;
                let copy = NetworkMember {
                    name: member.name.clone(),
                    endpoint_id: endpoint.endpoint_id.clone(),
                    mac_address: endpoint.mac_address.clone(),
                    ipv4_address: with_length(&endpoint.ip_address, endpoint.ip_prefix_len),
                    ipv6_address: with_length(
                        &endpoint.global_ipv6_address,
                        endpoint.global_ipv6_prefix_len,
                    ),
                };
                (ContainerId(id.clone()), copy)
            })
            .collect();
        NetworkSnapshot {
            containers,
            users,
            network: view.network,
        }
    }
}

/// Builds a container's network attachment request.
pub(crate) fn attach_request(record: &Record) -> AttachRequest {
    let config = &record.create.config;
    let host = &record.create.host;
    let mut request = AttachRequest {
        is_isolated: record.only_networks.is_some(),
        container: record.id.0.clone(),
        name: record.name.clone(),
        hostname: config.hostname.clone(),
        domainname: config.domainname.clone(),
        mode: if config.network_disabled {
            "none".into()
        } else {
            host.network_mode.clone()
        },
        endpoints: record.create.networking.endpoints_config.clone(),
        ports: host.port_bindings.clone(),
        exposed: config.exposed_ports.keys().cloned().collect(),
        publish_all: host.publish_all_ports,
        dns: host.dns.clone(),
        dns_options: host.dns_options.clone(),
        dns_search: host.dns_search.clone(),
        is_task: record.task.is_some(),
        project: project_of(&record.create).map(str::to_owned),
        extra_hosts: host.extra_hosts.clone(),
        links: host.links.clone(),
    };
    if let Some(networks) = &record.only_networks {
        request
            .endpoints
            .retain(|network, _| networks.contains(&network.as_str().into()));
        request.ports.clear();
        // Without an endpoint, it would get one on the default bridge.
        if request.endpoints.is_empty() && !request.mode.starts_with("container:") {
            request.mode = "none".into();
        }
    }
    request
}

/// Clears the addresses and ports of a stopped container. It stays a member of its networks.
pub(crate) fn clear_addresses(sandbox: &mut skep_network::Sandbox) {
    for endpoint in sandbox.endpoints.values_mut() {
        endpoint.endpoint_id.clear();
        endpoint.gateway.clear();
        endpoint.ip_address.clear();
        endpoint.ip_prefix_len = 0;
        endpoint.ipv6_gateway.clear();
        endpoint.global_ipv6_address.clear();
        endpoint.global_ipv6_prefix_len = 0;
        endpoint.mac_address.clear();
    }
    sandbox.ports.clear();
    sandbox.netns = None;
    sandbox.id.clear();
}
