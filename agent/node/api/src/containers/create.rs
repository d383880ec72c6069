//! `POST /containers/create`: validates the request and fills in every default that depends on
//! neither the image nor the container ID.

use super::{validate, volumes_elsewhere};
use crate::http::request::{Call, from_value};
use crate::http::response::{self, Reply};
use crate::networks::attachments;
use serde_json::Value;
use skep_backend::{
    ContainerLifecycle, Images, Networks, NodeInfo, Peers, SwarmRequests, System, Volumes,
};
use skep_base::error::{Error, Result};
use skep_model::labels::{self, Scope};
use skep_model::{
    Config, ContainerCreate, HostConfig, NetworkingConfig, PROJECT_LABEL, PROJECT_SERVICE_LABEL,
};
use skep_types::container::CreateResponse;

/// Docker's default size of /dev/shm.
const SHM_BYTES_DEFAULT: i64 = 64 << 20;
/// Below this version the client removes the container itself.
const AUTO_REMOVE_SINCE: u16 = 25;

pub(super) async fn create<
    B: ContainerLifecycle + Images + Networks + Peers + SwarmRequests + System + Volumes,
>(
    mut call: Call<B>,
) -> Result<Reply> {
    let name = call.query.text("name").trim_start_matches('/').to_owned();
    if !name.is_empty() {
        validate_name(&name)?;
    }
    let platform = Some(call.query.text("platform").to_owned()).filter(|p| !p.is_empty());
    let body: Value = call.json().await?;
    let info = call.node.info().await;
    let mut warnings = crate::ignored::container_warnings(&body, info.cgroup_version);
    let mut create = parse(body)?;
    if call.version < AUTO_REMOVE_SINCE {
        create.host.auto_remove = false;
    }
    warnings.extend(validate_and_fill(&mut create, &info)?);
    check_is_no_second_copy(&call.node, &create.config).await?;
    warnings.extend(labels::warnings(Scope::Container, &create.config.labels));
    warnings.extend(volume_option_warnings(&call.node, &create.host).await);
    warnings.extend(volumes_elsewhere::check(&call.node, &create.host).await?);
    if platform.is_none() {
        warnings.extend(platform_warning(&call.node, &create.config.image).await);
    }
    let swarm_networks = attachments::take_swarm_networks(&call.node, &mut create).await?;
    let id = call.node.container_create(&name, create, platform).await?;
    attachments::connect_all(&call.node, &id, swarm_networks).await?;
    Ok(response::created(&CreateResponse { id: id.0, warnings }))
}

/// Docker's Compose does not see the fleet's containers, and would start its own beside them, on their
/// data or without it.
async fn check_is_no_second_copy<B: Peers>(node: &B, config: &Config) -> Result<()> {
    let label = |name: &str| config.labels.get(name);
    let Some((project, key)) = label(PROJECT_LABEL).zip(label(PROJECT_SERVICE_LABEL)) else {
        return Ok(());
    };
    let service = format!("{project}_{}", key.replace('.', "-"));
    if !node.view(move |view| view.has_service(&service)).await {
        return Ok(());
    }
    Err(Error::conflict(format!(
        "the fleet has the service {key} of project {project}, and this container would be a second \
         copy: run \"skep compose up -d\""
    )))
}

/// Warns of existing volumes whose driver options differ from those of the mount.
async fn volume_option_warnings<B: Volumes>(node: &B, host: &HostConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    for mount in &host.mounts {
        let driver = mount
            .volume_options
            .as_ref()
            .and_then(|existing| existing.driver_config.as_ref());
        let Some(driver) = driver.filter(|existing| !existing.options.is_empty()) else {
            continue;
        };
        let name = &mount.source;
        if node
            .volume(name)
            .await
            .is_ok_and(|existing| existing.options != driver.options)
        {
            warnings.push(format!(
                "volume {name} exists with other driver options, and keeps them: remove it to apply these"
            ));
        }
    }
    warnings
}

/// Returns Docker's warning if the image is for another platform. An unknown image is reported by
/// container creation instead.
async fn platform_warning<B: Images>(node: &B, image: &str) -> Option<String> {
    let store = node.images().clone();
    let image = image.to_owned();
    let host = skep_images::Platform::host();
    let found = skep_base::threads::unblock(move || store.resolve(&image, None)).await;
    let other = found.ok().map(|image| image.platform);
    let other = other.filter(|other| host.rank(other).is_none())?;
    Some(format!(
        "The requested image's platform ({other}) does not match the detected host platform \
             ({host}) and no specific platform was requested"
    ))
}

/// Parses Docker's body, which has the `Config` fields at the top level next to `HostConfig` and
/// `NetworkingConfig`.
fn parse(mut body: Value) -> Result<ContainerCreate> {
    let mut take = |field: &str| {
        let members = body.as_object_mut()?;
        let mut names = members.keys();
        let name = names.find(|name| name.eq_ignore_ascii_case(field))?.clone();
        members.remove(&name).filter(|value| !value.is_null())
    };
    let host: HostConfig = take("HostConfig").map_or(Ok(HostConfig::default()), |value| {
        parse_field("HostConfig", value)
    })?;
    let networking: NetworkingConfig = take("NetworkingConfig")
        .map_or(Ok(NetworkingConfig::default()), |value| {
            parse_field("NetworkingConfig", value)
        })?;
    let mac_address = take("MacAddress");
    let config: Config = from_value(body)?;
    let mut networking = networking;
    if let Some(Value::String(address)) = mac_address.filter(|address| address != "") {
        move_legacy_mac_address(&host, &mut networking, address);
    }
    Ok(ContainerCreate {
        config,
        host,
        networking,
    })
}

/// Moves the container-level MAC address used before API 1.44 to the endpoint settings.
fn move_legacy_mac_address(host: &HostConfig, networking: &mut NetworkingConfig, address: String) {
    let mode = host.network_mode.as_str();
    if matches!(mode, "host" | "none") || mode.starts_with("container:") {
        return;
    }
    let network = if mode.is_empty() { "default" } else { mode };
    let endpoint = networking
        .endpoints_config
        .entry(network.to_owned())
        .or_default();
    if endpoint.mac_address.is_empty() {
        endpoint.mac_address = address;
    }
}

fn parse_field<T: serde::de::DeserializeOwned>(name: &str, value: Value) -> Result<T> {
    from_value(value).map_err(|e| {
        Error::invalid(
            e.message
                .replacen("invalid JSON: ", &format!("invalid JSON: {name}."), 1),
        )
    })
}

/// Validates the request, fills in defaults and returns the warnings.
fn validate_and_fill(create: &mut ContainerCreate, info: &NodeInfo) -> Result<Vec<String>> {
    let ContainerCreate {
        config,
        host,
        networking,
    } = create;
    if config.image.is_empty() {
        return Err(Error::invalid("no image specified: Image is empty"));
    }
    if matches!(host.network_mode.as_str(), "" | "default") {
        host.network_mode = "bridge".into();
        if let Some(endpoint) = networking.endpoints_config.remove("default") {
            networking
                .endpoints_config
                .insert("bridge".into(), endpoint);
        }
    }
    check_process(config)?;
    let mut warnings = validate::check_host_config(config, host)?;
    warnings.extend(validate::validate_resources(host, info)?);
    warnings.extend(skep_oci::check_security(&host.security_opt)?);
    for endpoint in networking.endpoints_config.values() {
        warnings.extend(skep_backend::endpoint_options::check(endpoint)?);
    }
    apply_defaults(host, info);
    normalize_ports(config, host)?;
    Ok(warnings)
}

/// Fills in the fields that dockerd never reports empty.
pub(super) fn fill_unset(host: &mut HostConfig, has_cgroup_v2: bool) {
    let fill = |field: &mut String, value: &str| {
        if field.is_empty() {
            *field = value.to_owned();
        }
    };
    fill(&mut host.log_config.kind, "json-file");
    fill(&mut host.restart_policy.name, "no");
    fill(&mut host.ipc_mode, "private");
    fill(&mut host.network_mode, "default");
    fill(&mut host.runtime, "runc");
    let cgroup_namespace = if has_cgroup_v2 { "private" } else { "host" };
    fill(&mut host.cgroupns_mode, cgroup_namespace);
    if host.shm_size == 0 {
        host.shm_size = SHM_BYTES_DEFAULT;
    }
    if host.console_size.len() != 2 {
        host.console_size = vec![0, 0];
    }
}

fn apply_defaults(host: &mut HostConfig, info: &NodeInfo) {
    fill_unset(host, info.cgroup_version >= 2);
    if host.memory > 0 && host.memory_swap == 0 {
        host.memory_swap = host.memory.saturating_mul(2);
    }
    host.memory_swappiness = host.memory_swappiness.filter(|value| *value != -1);
    host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);
}

/// Normalizes `80` to `80/tcp` in both the exposed ports and the port bindings.
fn normalize_ports(config: &mut Config, host: &mut HostConfig) -> Result<()> {
    let exposed = std::mem::take(&mut config.exposed_ports);
    for (port, empty) in exposed {
        config
            .exposed_ports
            .insert(validate::normalize_port(&port)?, empty);
    }
    let bindings = std::mem::take(&mut host.port_bindings);
    for (port, binding) in bindings {
        let port = validate::normalize_port(&port)?;
        config.exposed_ports.entry(port.clone()).or_default();
        host.port_bindings.insert(port, binding);
    }
    Ok(())
}

/// Validates a container name by Docker's rule.
pub(super) fn validate_name(name: &str) -> Result<()> {
    let rest_ok = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let ok = name.len() >= 2
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(rest_ok);
    if ok {
        return Ok(());
    }
    Err(Error::invalid(format!(
        "Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
    )))
}

/// Validates the working directory, environment, health check and stop timeout.
fn check_process(config: &Config) -> Result<()> {
    if !config.working_dir.is_empty() && !config.working_dir.starts_with('/') {
        return Err(Error::invalid(format!(
            "the working directory '{}' is invalid, it needs to be an absolute path",
            config.working_dir
        )));
    }
    if let Some(bad) = config
        .env
        .iter()
        .find(|env| env.is_empty() || env.starts_with('='))
    {
        return Err(Error::invalid(format!(
            "invalid environment variable: {bad}"
        )));
    }
    if let Some(health) = &config.healthcheck {
        for (name, value) in [
            ("Interval", health.interval),
            ("Timeout", health.timeout),
            ("StartPeriod", health.start_period),
            ("StartInterval", health.start_interval),
        ] {
            if value != 0 && value < 1_000_000 {
                return Err(Error::invalid(format!(
                    "{name} in Healthcheck cannot be less than 1ms"
                )));
            }
        }
        if health.retries < 0 {
            return Err(Error::invalid("Retries in Healthcheck cannot be negative"));
        }
    }
    if config.stop_timeout.is_some_and(|seconds| seconds < -1) {
        return Err(Error::invalid(
            "invalid stop timeout: use a number of seconds, or -1",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn node_info() -> NodeInfo {
        NodeInfo {
            cpus: 2,
            memory: 4 << 30,
            cgroup_version: 1,
            ..NodeInfo::default()
        }
    }

    #[test]
    fn parses_and_completes_a_docker_cli_request() {
        let body = json!({
            "Image": "busybox", "Cmd": ["sh"], "Tty": true, "ExposedPorts": {"80": {}},
            "HostConfig": {"PortBindings": {"53/udp": [{"HostPort": "5353"}]}, "Memory": 16777216},
            "NetworkingConfig": {"EndpointsConfig": {"default": {"Aliases": ["a"]}}}
        });
        let mut create = parse(body).unwrap();
        let mut all = node_info();
        all.controllers.memory = true;
        all.controllers.swap = true;
        assert_eq!(
            validate_and_fill(&mut create, &all).unwrap(),
            Vec::<String>::new()
        );
        assert_eq!(create.host.network_mode, "bridge");
        assert_eq!(create.networking.endpoints_config["bridge"].aliases, ["a"]);
        assert_eq!(
            create.config.exposed_ports.keys().collect::<Vec<_>>(),
            ["53/udp", "80/tcp"]
        );
        assert_eq!(create.host.memory_swap, 2 * create.host.memory);
        assert_eq!(create.host.restart_policy.name, "no");
        assert_eq!(create.host.shm_size, SHM_BYTES_DEFAULT);
    }

    #[test]
    fn errors_name_the_member() {
        let any_case = json!({"IMAGE": "x", "hostconfig": {"binds": ["a:/a"], "memoryswap": -1}});
        let parsed = parse(any_case).unwrap();
        assert_eq!(parsed.config.image, "x");
        assert_eq!(parsed.host.binds, ["a:/a"]);
        assert_eq!(parsed.host.memory_swap, -1);
        let body = json!({"Image": "x", "HostConfig": {"Memory": "much"}});
        assert_eq!(
            parse(body).unwrap_err().message,
            "invalid JSON: HostConfig.Memory: invalid type: string \"much\", expected i64"
        );
    }

    #[test]
    fn names() {
        assert!(validate_name("web_1.a-b").is_ok());
        for bad in ["a", "-ab", "a b", "a/b", "_ab"] {
            let message = validate_name(bad).unwrap_err().message;
            assert!(message.starts_with("Invalid container name ("), "{message}");
        }
    }

    #[test]
    fn rejects_invalid_settings_with_dockers_messages() {
        let error_for = |body: Value| {
            validate_and_fill(&mut parse(body).unwrap(), &node_info())
                .unwrap_err()
                .message
        };
        assert_eq!(
            error_for(json!({"Image": "x", "WorkingDir": "a"})),
            "the working directory 'a' is invalid, it needs to be an absolute path"
        );
        assert_eq!(
            error_for(json!({"Image": "x", "HostConfig":
                {"AutoRemove": true, "RestartPolicy": {"Name": "always"}}})),
            "can't create 'AutoRemove' container with restart policy"
        );
    }
}
