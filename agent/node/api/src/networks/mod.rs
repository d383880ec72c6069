//! The `/networks` routes, which list local and swarm networks together. A new network's driver and
//! scope determine which kind it is.

pub(crate) mod attachments;
mod lookup;
mod peers;

use crate::http::filters::Filters;
use crate::http::query::percent_encode;
use crate::http::request::Call;
use crate::http::response::{self, Reply, created, empty, no_content};
use crate::http::router::{RouteTarget, Router};
use crate::{proxy, time};
use hyper::{Method, StatusCode};
use lookup::{SWARM_NETWORKS_PATH, all_networks, cached_swarm_networks, find_network};
use skep_backend::{
    Containers, NetworkMember, NetworkSnapshot, Networks, Peers, SwarmRequests, SwarmView,
};
use skep_base::error::{Error, Kind, Result};
use skep_control::engine::{Request, RequestReply};
use skep_model::{Network, NetworkId, NetworkSpec};
use skep_types::network::{
    self, ConnectRequest, CreateResponse, DisconnectRequest, Endpoint, Ipam, PruneResponse,
};

const FILTERS: &[&str] = &["dangling", "driver", "id", "label", "name", "scope", "type"];
/// Networks that each node creates itself.
const BUILTIN: &[&str] = &["bridge", "host", "none"];

pub(crate) fn routes<B: Containers + Networks + Peers + SwarmRequests>(router: &mut Router<B>) {
    router.get("/networks", list);
    router.post("/networks/create", create);
    router.post("/networks/prune", prune);
    router.get("/networks/{id}", inspect);
    router.delete("/networks/{id}", remove);
    router.post("/networks/{id}/connect", connect);
    router.post("/networks/{id}/disconnect", disconnect);
    // Other nodes use these routes for the swarm part of their clients' requests.
    router.with_target(RouteTarget::Leader, |router| {
        router.get(SWARM_NETWORKS_PATH, |call: Call<B>| async move {
            Ok(response::json(&cached_swarm_networks(&call.node).await))
        });
        router.post(SWARM_NETWORKS_PATH, |mut call: Call<B>| async move {
            let spec = call.json().await?;
            let id = create_in_swarm(&call.node, spec).await?;
            Ok(created(&id))
        });
        router.delete("/skep/v1/networks/{id}", |call: Call<B>| async move {
            remove_from_swarm(&call.node, call.param("id")).await?;
            Ok(no_content())
        });
    });
}

/// Returns swarm-scoped copies of the predefined networks, which clients look up before attaching a
/// service to one. Only their names are the same on all nodes, so the name serves as the ID.
fn predefined_in_swarm_scope(networks: &[NetworkSnapshot]) -> Vec<NetworkSnapshot> {
    let predefined = networks.iter().map(|n| &n.network);
    let predefined = predefined.filter(|n| BUILTIN.contains(&n.spec.name.as_str()));
    predefined
        .map(|network| {
            let mut network = network.clone();
            network.id = network.spec.name.as_str().into();
            network.spec.scope = "swarm".to_owned();
            NetworkSnapshot {
                network,
                ..NetworkSnapshot::default()
            }
        })
        .collect()
}

async fn list<B: Networks + Peers>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    if let Some(bad) = filters
        .values("type")
        .iter()
        .find(|t| !["custom", "builtin"].contains(&t.as_str()))
    {
        return Err(Error::invalid(format!("invalid filter: 'type'='{bad}'")));
    }
    let dangling = filters.flag("dangling").map_err(|_| {
        Error::invalid(
            "invalid value for filter 'dangling', must be \"true\" (or \"1\"), or \"false\" (or \"0\")",
        )
    })?;
    let mut networks = all_networks(&call.node).await;
    networks
        .retain(|n| matches_filters(&filters, n) && dangling.is_none_or(|d| d == is_dangling(n)));
    networks.sort_by(|a, b| a.network.spec.name.cmp(&b.network.spec.name));
    let bodies: Vec<_> = networks.iter().map(|n| network_body(&n.network)).collect();
    Ok(response::json(&bodies))
}

fn is_builtin(network: &Network) -> bool {
    BUILTIN.contains(&network.spec.name.as_str()) || network.spec.ingress
}

fn is_dangling(snapshot: &NetworkSnapshot) -> bool {
    !is_builtin(&snapshot.network) && snapshot.users == 0 && snapshot.containers.is_empty()
}

fn matches_filters(filters: &Filters, snapshot: &NetworkSnapshot) -> bool {
    let network = &snapshot.network;
    let kind = if is_builtin(network) {
        "builtin"
    } else {
        "custom"
    };
    filters.matches_exact("driver", &network.spec.driver)
        && filters.matches_prefix("id", network.id.as_str())
        && filters.matches_labels("label", &network.spec.labels)
        && filters.matches_pattern("name", &network.spec.name)
        && filters.matches_exact("scope", &network.spec.scope)
        && filters.matches_exact("type", kind)
}

async fn inspect<B: Networks + Peers>(call: Call<B>) -> Result<Reply> {
    let scope = call.query.text("scope");
    let mut networks = all_networks(&call.node).await;
    if scope == "swarm" && call.node.view(|view| view.is_member()).await {
        networks.extend(predefined_in_swarm_scope(&networks));
    }
    let found = find_network(networks, call.param("id"), scope)?;
    let mut body = inspect_body(&found);
    if found.network.is_overlay() {
        let is_verbose = call.query.flag("verbose");
        let details = call.node.view(move |view| {
            let services = is_verbose.then(|| peers::services(&view, &found));
            (peers::peers(&view, &found), services.unwrap_or_default())
        });
        (body.peers, body.services) = details.await;
    }
    Ok(response::json(&body))
}

async fn create<B: Networks + Peers + SwarmRequests>(mut call: Call<B>) -> Result<Reply> {
    let spec: NetworkSpec = call.json().await?;
    if spec.name.trim().is_empty() {
        return Err(Error::invalid("network name can't be empty"));
    }
    // Otherwise a swarm network would shadow each node's predefined network.
    if BUILTIN.contains(&spec.name.as_str()) {
        return Err(Error::forbidden(format!(
            "operation is not permitted on predefined {} network ",
            spec.name
        )));
    }
    let is_swarm = is_swarm_scoped(&call.node, &spec).await?;
    let id = if is_swarm {
        let body = serde_json::to_value(&spec).unwrap_or_default();
        match proxy::request_leader(&call.node, Method::POST, SWARM_NETWORKS_PATH, Some(&body))
            .await?
        {
            Some(id) => serde_json::from_slice(&id)
                .map_err(|e| Error::internal(format!("invalid response from the leader: {e}")))?,
            None => create_in_swarm(&call.node, spec).await?,
        }
    } else {
        call.node.network_create(spec).await?
    };
    Ok(created(&CreateResponse {
        id,
        warning: String::new(),
    }))
}

/// Returns whether a new network is swarm-scoped rather than local.
async fn is_swarm_scoped<B: SwarmView>(node: &B, spec: &NetworkSpec) -> Result<bool> {
    let is_overlay = spec.driver == "overlay" && !spec.config_only;
    match spec.scope.as_str() {
        "" => Ok(is_overlay),
        "local" if is_overlay => Err(Error::forbidden(
            "cannot downgrade network scope for overlay networks",
        )),
        "local" => Ok(false),
        "swarm" if spec.config_only => Err(Error::forbidden(
            "configuration network can only contain network specific fields. Network operator fields like [ ingress | internal | attachable | scope ] are not supported.",
        )),
        "swarm" if is_overlay || node.view(|view| view.is_member()).await => Ok(true),
        "swarm" => Err(Error::forbidden(
            "cannot create a swarm scoped network when swarm is not active",
        )),
        other => Err(Error::invalid(format!(
            "invalid network scope \"{other}\": must be local or swarm"
        ))),
    }
}

async fn create_in_swarm<B: SwarmRequests>(node: &B, spec: NetworkSpec) -> Result<NetworkId> {
    match node.request(Request::NetworkCreate(Box::new(spec))).await? {
        RequestReply::Network(id) => Ok(id),
        other => Err(Error::internal(format!(
            "unexpected response to network create: {other:?}"
        ))),
    }
}

async fn remove_from_swarm<B: SwarmRequests>(node: &B, network: &str) -> Result<()> {
    let network = network.to_owned();
    node.request(Request::NetworkRemove { network }).await?;
    Ok(())
}

async fn remove<B: Containers + Networks + Peers + SwarmRequests>(call: Call<B>) -> Result<Reply> {
    // A listing takes time for each network. The node's own record may be out of date.
    if let Some(known) = call.node.known_network(call.param("id")).await {
        match remove_one(&call.node, &known).await {
            Err(error) if error.kind == Kind::NotFound => {}
            result => return result.map(|()| no_content()),
        }
    }
    let found = find_network(all_networks(&call.node).await, call.param("id"), "")?;
    remove_one(&call.node, &found.network).await?;
    Ok(no_content())
}

async fn remove_one<B: Containers + Networks + Peers + SwarmRequests>(
    node: &B,
    network: &Network,
) -> Result<()> {
    let id = network.id.as_str();
    if network.spec.scope != "swarm" {
        return node.network_remove(id).await;
    }
    // Release stale attachments first, so just-removed containers do not block the removal.
    attachments::release_orphaned_addresses(node).await;
    let uri = format!("{SWARM_NETWORKS_PATH}/{}", percent_encode(id));
    match proxy::request_leader(node, Method::DELETE, &uri, None).await? {
        Some(_) => Ok(()),
        None => remove_from_swarm(node, id).await,
    }
}

async fn connect<B: Containers + Networks + Peers + SwarmRequests>(
    mut call: Call<B>,
) -> Result<Reply> {
    let body: ConnectRequest = call.json().await?;
    let endpoint = body.endpoint_config;
    match find_overlay(&call).await {
        Some(network) => {
            let container = call.node.container(&body.container, false).await?.id;
            attachments::connect(&call.node, &container, (network, endpoint)).await?;
        }
        None => {
            call.node
                .network_connect(call.param("id"), &body.container, endpoint)
                .await?;
        }
    }
    Ok(empty(StatusCode::OK))
}

/// Returns the network named in the request if it is an overlay network.
async fn find_overlay<B: Networks + Peers>(call: &Call<B>) -> Option<Network> {
    let found = find_network(all_networks(&call.node).await, call.param("id"), "").ok()?;
    Some(found.network).filter(Network::is_overlay)
}

async fn disconnect<B: Containers + Networks + Peers + SwarmRequests>(
    mut call: Call<B>,
) -> Result<Reply> {
    let body: DisconnectRequest = call.json().await?;
    let container = call.node.container(&body.container, false).await;
    call.node
        .network_disconnect(call.param("id"), &body.container, body.force)
        .await?;
    if let Ok(container) = container
        && let Some(network) = find_overlay(&call).await
    {
        attachments::release_addresses(&call.node, &container.id, Some(&network.id)).await;
    }
    Ok(empty(StatusCode::OK))
}

async fn prune<B: Containers + Networks + Peers + SwarmRequests>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(&["until", "label", "label!"])?;
    let until = match filters.values("until") {
        [] => None,
        [one] => Some(time::parse_until(one, time::now())?),
        _ => return Err(Error::invalid("more than one until filter specified")),
    };
    let unused = |snapshot: &NetworkSnapshot| {
        let network = &snapshot.network;
        is_dangling(snapshot)
            && until.is_none_or(|until| network.meta.created_at <= until)
            && filters.matches_labels("label", &network.spec.labels)
            && filters.excludes_labels("label!", &network.spec.labels)
    };
    let mut removed = Vec::new();
    for snapshot in all_networks(&call.node).await.into_iter().filter(unused) {
        match remove_one(&call.node, &snapshot.network).await {
            Ok(()) => removed.push(snapshot.network.spec.name),
            // Skip a network that a service uses or that came into use in the meantime.
            Err(error)
                if matches!(
                    error.kind,
                    Kind::NotFound | Kind::Conflict | Kind::Forbidden | Kind::Invalid
                ) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(response::json(&PruneResponse {
        networks_deleted: removed,
    }))
}

/// Returns a network as it is listed, without its containers.
fn network_body(network: &Network) -> network::Network {
    let Network { id, meta, spec, .. } = network;
    let or = |text: &str, default: &str| if text.is_empty() { default } else { text }.to_owned();
    network::Network {
        attachable: spec.attachable,
        config_from: spec.config_from.clone().unwrap_or_default(),
        config_only: spec.config_only,
        created: meta.created_at,
        driver: spec.driver.clone(),
        enable_ipv4: spec.enable_ipv4.unwrap_or(true),
        enable_ipv6: spec.enable_ipv6.unwrap_or(false),
        ipam: Ipam {
            config: spec.ipam.config.iter().map(Into::into).collect(),
            driver: or(&spec.ipam.driver, "default"),
            options: spec.ipam.options.clone(),
        },
        id: id.clone(),
        ingress: spec.ingress,
        internal: spec.internal,
        labels: spec.labels.clone(),
        name: spec.name.clone(),
        options: network.driver_options(),
        scope: or(&spec.scope, "local"),
        ..network::Network::default()
    }
}

/// Returns a network with the containers of this node that are connected to it.
fn inspect_body(snapshot: &NetworkSnapshot) -> network::Network {
    let containers = snapshot.containers.iter();
    let containers = containers.map(|(id, member)| (id.clone(), endpoint_body(member)));
    network::Network {
        containers: containers.collect(),
        ..network_body(&snapshot.network)
    }
}

fn endpoint_body(member: &NetworkMember) -> Endpoint {
    Endpoint {
        endpoint_id: member.endpoint_id.clone(),
        ipv4_address: member.ipv4_address.clone(),
        ipv6_address: member.ipv6_address.clone(),
        mac_address: member.mac_address.clone(),
        name: member.name.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_model::IpamConfig;

    fn network(id: &str, name: &str, scope: &str) -> NetworkSnapshot {
        let spec = NetworkSpec {
            name: name.into(),
            driver: "bridge".into(),
            scope: scope.into(),
            ..NetworkSpec::default()
        };
        let network = Network {
            id: id.into(),
            spec,
            ..Network::default()
        };
        NetworkSnapshot {
            network,
            ..NetworkSnapshot::default()
        }
    }

    #[test]
    fn inspect_has_dockers_fields() {
        let mut one = network("n1", "net", "local");
        one.network.spec.ipam.config.push(IpamConfig {
            subnet: "172.18.0.0/16".into(),
            gateway: "172.18.0.1".into(),
            ..IpamConfig::default()
        });
        one.containers.insert(
            "c1".into(),
            NetworkMember {
                name: "web".into(),
                ipv4_address: "172.18.0.2/16".into(),
                ..NetworkMember::default()
            },
        );
        let value = serde_json::to_value(inspect_body(&one)).unwrap();
        assert_eq!(
            value["IPAM"],
            json!({
                "Driver": "default", "Options": null,
                "Config": [{"Subnet": "172.18.0.0/16", "Gateway": "172.18.0.1"}],
            })
        );
        assert_eq!(value["Containers"]["c1"]["IPv4Address"], "172.18.0.2/16");
        assert_eq!(value["ConfigFrom"], json!({"Network": ""}));
        assert_eq!(value["EnableIPv4"], true);
    }

    #[test]
    fn a_name_takes_precedence_over_an_id_prefix() {
        let all = || vec![network("abc", "x", "local"), network("abd", "ab", "swarm")];
        let id = |reference, scope| find_network(all(), reference, scope).map(|n| n.network.id.0);
        assert_eq!(id("ab", "").unwrap(), "abd");
        assert_eq!(id("abc", "").unwrap(), "abc");
        assert_eq!(
            id("abc", "swarm").unwrap_err().message,
            "network abc not found"
        );
        assert!(id("a", "").unwrap_err().message.contains("ambiguous"));
    }

    #[test]
    fn predefined_networks_are_found_in_swarm_scope() {
        let all = [network("a", "host", "local"), network("b", "x", "local")];
        let id = |reference| {
            find_network(predefined_in_swarm_scope(&all), reference, "swarm")
                .map(|n| n.network.id.0)
        };
        assert_eq!(id("host").unwrap(), "host");
        assert!(id("x").is_err(), "other nodes may have another one");
    }

    #[test]
    fn filters() {
        let reference = |raw: &str| {
            matches_filters(
                &Filters::parse(raw, FILTERS).unwrap(),
                &network("n1", "bridge", "local"),
            )
        };
        assert!(reference(
            r#"{"type":["builtin"],"scope":["local"],"name":["bri"]}"#
        ));
        assert!(!reference(r#"{"type":["custom"]}"#) && !reference(r#"{"driver":["overlay"]}"#));
    }
}
