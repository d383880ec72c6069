//! Shows a project's container as it would look under Compose, to proxies and dashboards.

use skep_backend::{Container, ProjectContainer, ProjectNetworks};
use skep_model::PortBinding;

const ALL_ADDRESSES: &str = "0.0.0.0";

/// Gives a project's container Compose's name, the networks of its file and its published ports.
pub(super) fn apply(container: &mut Container) {
    let Some(ProjectContainer {
        compose_name,
        is_current,
        networks,
        ..
    }) = container.project.clone()
    else {
        return;
    };
    // Programs that list all containers take each name for one, so a replaced container has its task's.
    if is_current {
        container.name = compose_name;
    }
    show_own_networks(container, &networks);
    show_published_ports(container, &networks);
}

fn show_own_networks(container: &mut Container, networks: &ProjectNetworks) {
    let endpoints = &mut container.network.endpoints;
    // A proxy may pick any address, and only published ports pass on that of an ingress network.
    endpoints.retain(|name, endpoint| {
        let mut ingress = networks.ingress_networks.iter();
        !ingress.any(|id| id == name || *id == endpoint.network_id)
    });
    let mode = &mut container.create.host.network_mode;
    let first = endpoints.iter().find(|(name, endpoint)| {
        if networks.first_network.is_empty() {
            *name == "bridge"
        } else {
            [*name, &endpoint.network_id].contains(&&networks.first_network)
        }
    });
    if let Some((name, _)) = first.filter(|_| mode.is_empty()) {
        mode.clone_from(name);
    }
}

fn show_published_ports(container: &mut Container, networks: &ProjectNetworks) {
    for port in &networks.ingress_ports {
        let protocol = match port.protocol.as_str() {
            "" => "tcp",
            protocol => protocol,
        };
        let key = format!("{}/{protocol}", port.target_port);
        let mut binding = PortBinding {
            host_ip: port.host_ip.clone(),
            host_port: port.published_port.to_string(),
        };
        let requested = container.create.host.port_bindings.entry(key.clone());
        requested.or_default().push(binding.clone());
        if container.state.status.is_running() {
            // Docker's Go client cannot decode an interface's name as an address.
            if binding.host_ip.parse::<std::net::IpAddr>().is_err() {
                ALL_ADDRESSES.clone_into(&mut binding.host_ip);
            }
            let bound = container.network.ports.entry(key);
            bound.or_default().push(binding);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_backend::ContainerStatus;
    use skep_model::{EndpointSettings, PortConfig};

    fn git_server(is_current: bool, status: ContainerStatus) -> Container {
        let ssh = PortConfig {
            target_port: 22,
            published_port: 2222,
            ..PortConfig::default()
        };
        let mut container = Container {
            name: "git_web.1.abc".into(),
            project: Some(ProjectContainer {
                compose_name: "git-web-1".into(),
                is_current,
                is_lasting: true,
                networks: ProjectNetworks {
                    first_network: "id-proxy".into(),
                    ingress_networks: vec!["id-ingress".into()],
                    ingress_ports: vec![ssh],
                    sees_all_nodes: true,
                },
            }),
            ..Container::default()
        };
        container.state.status = status;
        for name in ["git_default", "ingress", "proxy"] {
            let endpoint = EndpointSettings {
                network_id: format!("id-{name}"),
                ..EndpointSettings::default()
            };
            container.network.endpoints.insert(name.into(), endpoint);
        }
        apply(&mut container);
        container
    }

    #[test]
    fn a_proxy_sees_the_name_the_networks_and_the_ports_of_the_file() {
        let container = git_server(true, ContainerStatus::Running);
        assert_eq!(container.name, "git-web-1");
        let networks: Vec<_> = container.network.endpoints.keys().collect();
        assert_eq!(networks, ["git_default", "proxy"]);
        assert_eq!(container.create.host.network_mode, "proxy");
        let bound = &container.network.ports["22/tcp"][0];
        assert_eq!([&bound.host_ip, &bound.host_port], ["0.0.0.0", "2222"]);
    }

    #[test]
    fn a_replaced_container_has_neither_the_name_nor_the_ports() {
        let container = git_server(false, ContainerStatus::Exited);
        assert_eq!(container.name, "git_web.1.abc");
        assert!(container.network.ports.is_empty());
    }
}
