//! Converts a stack to network and service specs, with the same fields as Docker's client.
//!
//! Each object is named `STACK_NAME` unless it has an explicit name, and gets the label that
//! identifies the stack. Secrets and configs are referenced by name; the caller fills in their IDs.

mod address;
mod compose;
mod container;
mod container_options;
mod host_namespaces;
mod mounts;
mod rollout;

use super::docker_keys::kept_key;
use super::error::{ComposeError, Position, closest_match};
use super::extensions;
use super::model::{Content, Network, Service, Stack};
use super::yaml::node::Node;
pub use skep_model::labels::IMAGE_LABEL;
use skep_model::{FileKind, FileSpec, Labels, NetworkAttachmentConfig, NetworkSpec, ServiceSpec};
use std::collections::BTreeSet;

pub(super) use address::ignored_address_warnings;
pub(super) use host_namespaces::discarded_port_warnings;
pub use skep_model::STACK_LABEL as NAMESPACE_LABEL;

/// The network of services that name none.
const DEFAULT_NETWORK: &str = "default";

/// The objects to create for a stack.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Specs {
    /// The non-external networks that at least one service uses.
    pub networks: Vec<NetworkSpec>,
    /// Names of the networks that must already exist.
    pub external_networks: Vec<String>,
    /// Names of the volumes that must already exist. Swarm's reading has none: its nodes create them.
    pub external_volumes: BTreeSet<String>,
    /// The full names of a project's services whose files neither name a restart policy nor show them to
    /// be servers. Their specs have a server's policy, which those in released bundles keep.
    pub without_restart: BTreeSet<String>,
    /// The non-external secrets and configs.
    pub files: Vec<NewFile>,
    pub services: Vec<ServiceSpec>,
}

/// A secret or a config of the stack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewFile {
    pub kind: FileKind,
    pub spec: FileSpec,
    /// The file to read the data from. `None` if the spec already contains it.
    pub path: Option<String>,
}

/// A stack, and the name under which it is deployed.
struct SpecBuilder<'a> {
    name: &'a str,
    stack: &'a Stack,
    /// Services that are in no active profile.
    inactive: &'a BTreeSet<String>,
}

/// Builds the specs for deploying a stack as `name`. `inactive` has the services in no active
/// profile.
pub(super) fn build_specs(
    stack: &Stack,
    inactive: &BTreeSet<String>,
    name: &str,
) -> Result<Specs, ComposeError> {
    let stack = &Stack {
        networks: address::networks_with_ranges(stack),
        ..stack.clone()
    };
    let builder = SpecBuilder {
        name,
        stack,
        inactive,
    };
    address::check_macvlan(stack)?;
    let mut specs = Specs::default();
    let replicate = stack.replicate_label()?;
    for (name, service) in &stack.services {
        let spec = builder.service(name, service).and_then(|mut spec| {
            if stack.is_compose() {
                builder.apply_compose(name, service, &mut spec)?;
            }
            if let Some(options) = &replicate {
                let label = spec
                    .labels
                    .entry(skep_model::replication::REPLICATE_LABEL.to_owned());
                label.or_insert_with(|| options.clone());
            }
            Ok(spec)
        });
        let spec = spec.map_err(|error| error.within(name).within("services"))?;
        if stack.is_compose() && builder.lacks_restart(name, service, &spec) {
            specs.without_restart.insert(spec.name.clone());
        }
        specs.services.push(spec);
    }
    for (key, volume) in &stack.volumes {
        if volume.external.is_external {
            let name = if volume.name.is_empty() {
                key
            } else {
                &volume.name
            };
            // A template stands for names that only the tasks know.
            if !name.contains("{{") {
                specs.external_volumes.insert(name.clone());
            }
        }
    }
    for spec in &mut specs.services {
        let mounts = spec.task_template.container_spec.mounts.iter();
        let names = mounts.map(|mount| &mount.source);
        let external: BTreeSet<&String> = names
            .filter(|name| specs.external_volumes.contains(*name))
            .collect();
        if !external.is_empty() {
            let names: Vec<&str> = external.into_iter().map(String::as_str).collect();
            spec.labels.insert(
                skep_model::EXTERNAL_VOLUMES_LABEL.to_owned(),
                names.join(","),
            );
        }
    }
    let used_networks = stack.services.values().flat_map(|service| {
        let names = service.networks.0.keys().map(String::as_str);
        let has_mode = stack.is_compose() && !service.network_mode.is_empty();
        let has_none = service.networks.0.is_empty()
            && !has_mode
            && !host_namespaces::uses_host_network(service);
        let default = has_none.then_some(DEFAULT_NETWORK);
        names.chain(default)
    });
    let used_networks: BTreeSet<&str> = used_networks.collect();
    for name in used_networks {
        match stack.networks.get(name) {
            Some(network) if network.external.is_external => {
                specs.external_networks.push(network.name.clone());
            }
            network => {
                let network = network.cloned().unwrap_or_default();
                specs.networks.push(builder.network(name, &network));
            }
        }
    }
    let secrets = stack
        .secrets
        .iter()
        .map(|secret| (FileKind::Secret, secret));
    let configs = stack
        .configs
        .iter()
        .map(|config| (FileKind::Config, config));
    for (kind, (name, content)) in secrets.chain(configs) {
        if !content.external.is_external {
            let file = builder.file(kind, name, content);
            let within =
                |error: ComposeError| error.within(name).within(format!("{}s", kind.noun()));
            specs.files.push(file.map_err(within)?);
        }
    }
    Ok(specs)
}

/// Returns the name of a service in a swarm, which allows no dots.
pub(super) fn swarm_name(service: &str) -> String {
    service.replace('.', "-")
}

/// Returns a note for each network with the driver `bridge`, which would reach only one node.
pub(super) fn bridge_notes(stack: &Stack) -> impl Iterator<Item = String> {
    let bridges = stack
        .networks
        .iter()
        .filter(|(_, it)| it.driver == "bridge" && !it.external.is_external);
    bridges.map(|(name, network)| {
        let options = network.driver_opts.0.keys().map(String::as_str);
        let options = options
            .filter(|it| *it != skep_model::MTU_OPTION)
            .collect::<Vec<_>>()
            .join(", ");
        let rest = if options.is_empty() {
            ""
        } else {
            ", which ignores the driver_opts "
        };
        format!("networks.{name}.driver: the bridge becomes an overlay{rest}{options}")
    })
}

/// Returns an error whose position is found later from its path.
fn invalid(message: impl Into<String>) -> ComposeError {
    ComposeError::new(Position::default(), message)
}

/// Returns the error for a reference to an object that the stack does not define.
fn undefined<'a>(kind: &str, name: &str, known: impl Iterator<Item = &'a String>) -> ComposeError {
    let hint = match closest_match(name, known.map(String::as_str)) {
        Some(known) => format!("did you mean {known}?"),
        None => format!("define it under the top-level {kind}s"),
    };
    invalid(format!("undefined {kind} {name:?}: {hint}"))
}

/// Converts `privileged`, `devices` and their rules to labels. Docker's client drops them, because the API has
/// no such fields.
fn add_hardware_labels(service: &Service, labels: &mut Labels) -> Result<(), ComposeError> {
    if service.privileged {
        labels.insert(skep_model::PRIVILEGED_LABEL.to_owned(), "true".to_owned());
    }
    for (index, device) in service.devices.iter().enumerate() {
        let parsed = skep_model::DeviceMapping::parse(device);
        parsed.map_err(|reason| invalid(reason).within(index.to_string()).within("devices"))?;
        let all = labels
            .entry(skep_model::DEVICES_LABEL.to_owned())
            .or_default();
        if !all.is_empty() {
            all.push(',');
        }
        let parts: Vec<_> = device
            .split(':')
            .map(skep_model::DeviceMapping::escape)
            .collect();
        all.push_str(&parts.join(":"));
    }
    const RULES_KEY: &str = "device_cgroup_rules";
    if let Some(rules) = service.extensions.get(&kept_key(RULES_KEY)) {
        let rules = rules.items().and_then(|rules| {
            let texts = rules.iter().map(Node::text);
            texts.collect::<Result<Vec<&str>, _>>()
        });
        let rules = rules.map_err(|error| error.within(RULES_KEY))?;
        labels.insert(skep_model::DEVICE_RULES_LABEL.to_owned(), rules.join(","));
        skep_model::device_rules(labels).map_err(|reason| invalid(reason).within(RULES_KEY))?;
    }
    Ok(())
}

impl SpecBuilder<'_> {
    /// Returns an object's name in the cluster: `explicit` if set, otherwise `name` with the
    /// stack's prefix.
    fn scoped_name(&self, name: &str, explicit: &str) -> String {
        match explicit {
            "" => format!("{}_{name}", self.name),
            explicit => explicit.to_owned(),
        }
    }

    fn labels(&self, labels: &super::value::Pairs) -> Labels {
        let mut labels = labels.0.clone();
        labels.insert(NAMESPACE_LABEL.to_owned(), self.name.to_owned());
        labels
    }

    fn network(&self, name: &str, network: &Network) -> NetworkSpec {
        let pool = |pool: &super::model::Pool| skep_model::IpamConfig {
            subnet: pool.subnet.clone(),
            ip_range: pool.ip_range.clone(),
            gateway: pool.gateway.clone(),
            aux_addresses: pool.aux_addresses.0.clone(),
        };
        let is_bridge = network.driver == "bridge";
        let mut options = network.driver_opts.0.clone();
        options.retain(|key, _| !is_bridge || key == skep_model::MTU_OPTION);
        NetworkSpec {
            name: self.scoped_name(name, &network.name),
            driver: match network.driver.as_str() {
                "" | "bridge" => "overlay".to_owned(),
                driver => driver.to_owned(),
            },
            // `network create` would make a macvlan network on one node.
            scope: if network.driver == "macvlan" {
                "swarm"
            } else {
                ""
            }
            .to_owned(),
            enable_ipv4: network.enable_ipv4,
            enable_ipv6: network.enable_ipv6.then_some(true),
            ipam: skep_model::Ipam {
                driver: network.ipam.driver.clone(),
                options: network.ipam.options.0.clone(),
                config: network.ipam.config.iter().map(pool).collect(),
            },
            internal: network.internal,
            attachable: network.attachable
                || is_bridge
                || self.stack.is_compose() && network.driver.is_empty(),
            options,
            labels: self.labels(&network.labels),
            ..NetworkSpec::default()
        }
    }

    fn file(&self, kind: FileKind, name: &str, content: &Content) -> Result<NewFile, ComposeError> {
        if !content.driver.is_empty() {
            let message = "has a driver, but driver plugins are not supported: use a file";
            return Err(invalid(message));
        }
        let variable = &content.environment;
        let data = match variable.name.as_str() {
            "" => content.content.clone(),
            name => variable.value.clone().ok_or_else(|| {
                invalid(format!("variable {name} is not set")).within("environment")
            })?,
        };
        let templating = (!content.template_driver.is_empty()).then(|| skep_model::Driver {
            name: content.template_driver.clone(),
            ..skep_model::Driver::default()
        });
        Ok(NewFile {
            kind,
            spec: FileSpec {
                name: self.scoped_name(name, &content.name),
                labels: self.labels(&content.labels),
                data: data.into_bytes(),
                templating,
            },
            path: (!content.file.is_empty()).then(|| content.file.clone()),
        })
    }

    fn service(&self, name: &str, service: &Service) -> Result<ServiceSpec, ComposeError> {
        if service.image.is_empty() {
            return Err(invalid("has no image: no image specified"));
        }
        self.check_dependencies(name, service)?;
        let deploy = &service.deploy;
        let within_deploy = |error: ComposeError| error.within("deploy");
        let mut labels = self.labels(&deploy.labels);
        labels.insert(IMAGE_LABEL.to_owned(), service.image.clone());
        add_hardware_labels(service, &mut labels)?;
        host_namespaces::add_namespace_labels(service, &mut labels);
        mounts::add_create_label(service, &mut labels);
        self.add_container_options(service, &mut labels)?;
        let mut resources = rollout::resources(&deploy.resources).map_err(within_deploy)?;
        rollout::add_compose_limits(service, &mut resources)?;
        resources.memory_swappiness = service.mem_swappiness.filter(|percent| *percent >= 0);
        let log_driver = service.logging.as_ref().map(|logging| skep_model::Driver {
            name: logging.driver.clone(),
            options: logging.options.0.clone(),
        });
        let mut container_spec = self.container(service)?;
        // Compose files have their labels on the container, where a change would replace the tasks.
        for name in [
            skep_model::labels::ADDRESS_LABEL,
            skep_model::labels::MDNS_LABEL,
        ] {
            if let Some((name, value)) = container_spec.labels.remove_entry(name) {
                labels.entry(name).or_insert(value);
            }
        }
        Ok(ServiceSpec {
            name: self.scoped_name(&swarm_name(name), ""),
            labels,
            task_template: skep_model::TaskSpec {
                container_spec,
                resources: Some(resources),
                restart_policy: rollout::restart_policy(service)?,
                placement: Some(rollout::placement(&deploy.placement)),
                networks: self.attachments(name, service)?,
                log_driver,
                ..skep_model::TaskSpec::default()
            },
            mode: rollout::mode(deploy).map_err(within_deploy)?,
            update_config: deploy.update_config.as_ref().map(rollout::update_config),
            rollback_config: deploy.rollback_config.as_ref().map(rollout::update_config),
            endpoint_spec: Some(rollout::endpoint_spec(service)),
            ..ServiceSpec::default()
        })
    }

    /// Checks that required dependencies exist. Otherwise the service would never start.
    fn check_dependencies(&self, name: &str, service: &Service) -> Result<(), ComposeError> {
        let known = &self.stack.services;
        for (dependency, _) in extensions::awaited_dependencies(&service.depends_on.0) {
            let other = &dependency.service;
            if !dependency.is_required || known.contains_key(other) {
                continue;
            }
            let error = if self.inactive.contains(other) {
                invalid(
                    "is disabled because none of its profiles is active: activate one, or set required: false",
                )
            } else {
                undefined(
                    "service",
                    other,
                    known.keys().filter(|dependency| *dependency != name),
                )
            };
            return Err(error.within(other).within("depends_on"));
        }
        Ok(())
    }

    /// Returns a service's network attachments, with its short name and its `container_name` as
    /// aliases.
    fn attachments(
        &self,
        service_name: &str,
        service: &Service,
    ) -> Result<Vec<NetworkAttachmentConfig>, ComposeError> {
        /// Networks that every node has. They do not support aliases.
        const PREDEFINED: &[&str] = &["default", "bridge", "host", "none"];
        if host_namespaces::uses_host_network(service) {
            return Ok(vec![NetworkAttachmentConfig {
                target: "host".to_owned(),
                ..NetworkAttachmentConfig::default()
            }]);
        }
        let mut requested = service.networks.0.clone();
        if requested.is_empty() {
            requested.insert(DEFAULT_NETWORK.to_owned(), None);
        }
        let mut attachments = Vec::new();
        for (name, attachment) in requested {
            let network = self.stack.networks.get(&name);
            if network.is_none() && name != DEFAULT_NETWORK {
                let error = undefined("network", &name, self.stack.networks.keys());
                return Err(error.within(name).within("networks"));
            }
            let attachment = attachment.unwrap_or_default();
            let target = self.scoped_name(&name, network.map_or("", |network| &network.name));
            let mut driver_opts = attachment.driver_opts.0.clone();
            let fixed = address::fixed_addresses(&attachment, network, &service.deploy);
            if let Some(fixed) = fixed {
                driver_opts
                    .entry(skep_model::ADDRESS_OPTION.to_owned())
                    .or_insert(fixed);
            }
            let mac_address = match attachment.mac_address.as_str() {
                "" => self.own_mac_address(service, &name),
                stated => stated,
            };
            for (option, value) in [
                (skep_model::MAC_OPTION, mac_address),
                (skep_model::IFNAME_OPTION, &attachment.interface_name),
            ] {
                if !value.is_empty() {
                    driver_opts.insert(option.to_owned(), value.to_owned());
                }
            }
            let mut aliases = attachment.aliases;
            if !PREDEFINED.contains(&target.as_str()) {
                aliases.push(service_name.to_owned());
                let other = &service.container_name;
                aliases
                    .extend((!other.is_empty() && !aliases.contains(other)).then(|| other.clone()));
            }
            attachments.push(NetworkAttachmentConfig {
                target,
                aliases,
                driver_opts,
            });
        }
        attachments.sort_by(|one, other| one.target.cmp(&other.target));
        Ok(attachments)
    }
}
