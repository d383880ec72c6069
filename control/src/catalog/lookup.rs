//! The functions that read the catalogue: services, nodes, routes and keys.
//!
//! Invariant: a service name, a task ID and a node name that reach a template have only letters,
//! digits and `-._`, whatever another node has claimed.

use super::functions::{Arguments, Outcome, Work, map};
use super::route::{Route, is_word};
use super::{Catalog, Health, Instance, Node, Service, labels};
use crate::template::TaskContext;
use skep_model::Labels;
use skep_templates::golang::STEP_BYTES;
use skep_templates::json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

#[rustfmt::skip]
const INSTANCE: [&str; 13] = [
    "Node", "NodeID", "NodeAddress", "NodeTaggedAddresses", "NodeMeta", "ServiceMeta", "Address",
    "ID", "Name", "Tags", "Status", "Port", "Endpoint",
];
#[rustfmt::skip]
const ROUTE: [&str; 7] =
    ["ID", "Service", "Host", "Path", "HostPattern", "PathPattern", "Instances"];
const SERVICE: [&str; 2] = ["Name", "Tags"];
const NODE: [&str; 5] = ["ID", "Node", "Address", "TaggedAddresses", "Meta"];
const NODE_DETAIL: [&str; 2] = ["Node", "Services"];
const NODE_SERVICE: [&str; 6] = ["ID", "Service", "Tags", "Meta", "Port", "Address"];
const PAIR: [&str; 3] = ["Path", "Key", "Value"];

/// The marks that a name may have, besides letters and digits.
const NAME_MARKS: &str = "-._";
/// Maximum size of a name, in bytes: the limit of a DNS name.
const NAME_BYTES_MAX: usize = 253;

/// Returns the fields of a value that is a struct in consul-template, and `None` for any other.
pub(super) fn struct_fields(value: &Value) -> Option<&'static [&'static str]> {
    let Value::Map(entries) = value else {
        return None;
    };
    #[rustfmt::skip]
    let all: [&'static [&str]; 7] =
        [&INSTANCE, &ROUTE, &SERVICE, &NODE, &NODE_DETAIL, &NODE_SERVICE, &PAIR];
    let keys = || entries.iter().map(|(key, _)| key.as_str());
    all.into_iter().find(|it| keys().eq(it.iter().copied()))
}

fn record<const N: usize>(fields: [&str; N], values: [Value; N]) -> Value {
    map(fields.into_iter().zip(values))
}

fn strings<'a>(items: impl IntoIterator<Item = &'a str>) -> Value {
    Value::List(items.into_iter().map(Value::from).collect())
}

fn is_name(text: &str) -> bool {
    text.len() <= NAME_BYTES_MAX && is_word(text, NAME_MARKS) && !text.starts_with('.')
}

/// Returns a node's hostname, with `_` for each character that a name may not have.
fn node_name(node: &Node) -> String {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || NAME_MARKS.contains(c);
    let name = node.name.chars().take(NAME_BYTES_MAX);
    name.map(|c| if is_allowed(c) { c } else { '_' }).collect()
}

fn node_address(node: &Node) -> String {
    node.address.map(|it| it.to_string()).unwrap_or_default()
}

fn status(health: Health) -> &'static str {
    match health {
        Health::Passing => "passing",
        Health::Warning => "warning",
        Health::Critical => "critical",
    }
}

/// An instance with its service and its node.
#[derive(Clone, Copy)]
struct Located<'a> {
    service: &'a Service,
    /// The service as it was when the instance was made. An update may have changed its ports.
    own_spec: &'a Service,
    instance: &'a Instance,
    node: &'a Node,
    /// 0 if the instance has none.
    port: u16,
}

impl<'a> Located<'a> {
    fn tags(self) -> BTreeSet<&'a str> {
        let of_service = labels::tags(&self.service.labels);
        of_service.chain(labels::tags(&self.node.labels)).collect()
    }

    /// Returns the port at which the instance takes the requests of one of its service's routes.
    fn port_for(&self, route: &Route) -> u16 {
        if std::ptr::eq(self.service, self.own_spec) {
            return route.port.unwrap_or(self.port);
        }
        // The update may have renamed the route too. The spec's first one is then the best guess.
        let own = labels::routes(&self.own_spec.labels);
        let own = own.min_by_key(|own| own.precedence() != route.precedence());
        own.map_or(route.port, |own| own.port).unwrap_or(self.port)
    }

    fn is_serving(&self) -> bool {
        self.instance.health == Health::Passing && self.port != 0
    }

    fn endpoint(self) -> Value {
        let endpoint = SocketAddr::new(self.instance.address, self.port);
        endpoint.to_string().into()
    }

    fn value(self) -> Value {
        let values = [
            node_name(self.node).into(),
            self.node.id.as_str().into(),
            node_address(self.node).into(),
            tagged_addresses(self.node),
            map(labels::node_meta(&self.node.labels)),
            map(labels::service_meta(&self.service.labels)),
            self.instance.address.to_string().into(),
            self.instance.task.as_str().into(),
            self.service.name.as_str().into(),
            strings(self.tags()),
            status(self.instance.health).into(),
            i64::from(self.port).into(),
            self.endpoint(),
        ];
        record(INSTANCE, values)
    }

    fn node_service(self) -> Value {
        let values = [
            self.instance.task.as_str().into(),
            self.service.name.as_str().into(),
            strings(self.tags()),
            map(labels::service_meta(&self.service.labels)),
            i64::from(self.port).into(),
            self.instance.address.to_string().into(),
        ];
        record(NODE_SERVICE, values)
    }
}

fn tagged_addresses(node: &Node) -> Value {
    map([("lan", node_address(node))])
}

fn node_value(node: &Node) -> Value {
    let values = [
        node.id.as_str().into(),
        node_name(node).into(),
        node_address(node).into(),
        tagged_addresses(node),
        map(labels::node_meta(&node.labels)),
    ];
    record(NODE, values)
}

/// Stands for a node that the catalogue does not list.
static UNKNOWN_NODE: Node = Node {
    id: String::new(),
    name: String::new(),
    address: None,
    labels: BTreeMap::new(),
};

/// A catalogue that is sorted for the queries of one rendering.
pub(super) struct Index<'a> {
    /// By name. Instances are sorted by node name and then by ID, as in consul-template.
    services: BTreeMap<&'a str, (&'a Service, Vec<Located<'a>>)>,
    /// By node ID, and sorted by service and then by ID.
    nodes: BTreeMap<&'a str, (&'a Node, Vec<Located<'a>>)>,
    /// The name and the ID of each node.
    node_names: BTreeSet<(String, &'a str)>,
    /// The ID of the reader's node.
    local: &'a str,
    /// The labels of the reader's service, whose metadata are keys.
    own_labels: &'a Labels,
    /// True if the template has no use for a service without a port.
    uses_ports: bool,
}

impl<'a> Index<'a> {
    pub(super) fn new(
        catalog: &'a Catalog,
        local: &'a str,
        reader: &'a TaskContext,
        uses_ports: bool,
    ) -> Self {
        let listed = catalog.nodes.iter().filter(|node| is_name(&node.id));
        let mut nodes: BTreeMap<_, _> = listed
            .map(|node| (node.id.as_str(), (node, Vec::new())))
            .collect();
        let mut services = BTreeMap::<&str, (&Service, Vec<Located<'_>>)>::new();
        for service in catalog.services.iter().filter(|it| is_name(&it.name)) {
            let mut seen = BTreeSet::new();
            let instances = service.instances.iter();
            let instances = instances.filter(|it| is_name(&it.task) && seen.insert(&it.task));
            let chosen = labels::port(&service.labels).or(service.published.first().copied());
            let lowest = |ports: &[u16]| ports.iter().min().copied();
            let (current, located) = services
                .entry(&service.name)
                .or_insert((service, Vec::new()));
            let current = *current;
            let locate = |instance: &'a Instance| {
                let node = nodes.get(instance.node.as_str());
                let exposed = || lowest(&instance.exposed).or_else(|| lowest(&service.exposed));
                Located {
                    port: chosen.or_else(exposed).unwrap_or(0),
                    service: current,
                    own_spec: service,
                    instance,
                    node: node.map_or(&UNKNOWN_NODE, |it| it.0),
                }
            };
            located.extend(instances.map(locate));
            located.sort_by_key(|it| (&it.node.name, &it.instance.task));
        }
        for located in services.values().flat_map(|(_, all)| all) {
            if let Some((_, here)) = nodes.get_mut(located.node.id.as_str()) {
                here.push(*located);
            }
        }
        let node_names = nodes.iter().map(|(id, it)| (node_name(it.0), *id));
        // The catalogue has the current labels, but only of a service on a swarm network.
        let own = services.get(reader.service_name.as_str());
        Self {
            own_labels: own.map_or(&reader.service_labels, |it| &it.0.labels),
            uses_ports,
            services,
            node_names: node_names.collect(),
            nodes,
            local,
        }
    }

    /// Calls a function. Returns `Ok(None)` if it is not one of this module's.
    pub(super) fn call(
        &self,
        name: &str,
        arguments: Arguments<'_>,
        work: &Work,
    ) -> Result<Option<Value>, String> {
        let query = || arguments.text(0).and_then(local_query);
        Ok(Some(match name {
            "services" | "nomadServices" => self.services(query()?, work)?,
            "service" | "nomadService" => {
                self.service(arguments.text(0)?, arguments.text(1)?, work)?
            }
            "nodes" => {
                query()?;
                let sorted = self.node_names.iter();
                let sorted = sorted.filter_map(|(_, id)| self.nodes.get(id));
                work.list(sorted.map(|(node, _)| node_value(node)))?
            }
            "node" => self.node(query()?, work)?,
            "routes" => self.routes(work)?,
            "ls" | "tree" | "safeLs" | "safeTree" => {
                let pairs = self.pairs(query()?, name.ends_with("ree"), work)?;
                if name.starts_with("safe") && pairs.elements().is_empty() {
                    return Err("no key has that prefix".to_owned());
                }
                pairs
            }
            "key" => self.key(query()?, work)?.ok_or(
                "the key does not exist: give this service the label skep.meta.KEY=VALUE, or use \
                 keyOrDefault",
            )?,
            "keyExists" => self.key(query()?, work)?.is_some().into(),
            "keyOrDefault" => {
                let default = arguments.text(1)?;
                self.key(query()?, work)?.unwrap_or_else(|| default.into())
            }
            _ => return Ok(None),
        }))
    }

    fn services(&self, query: &str, work: &Work) -> Outcome {
        let mut list = Vec::new();
        for (name, (service, instances)) in &self.services {
            let mut tags: BTreeSet<_> = labels::tags(&service.labels).collect();
            for located in instances {
                spend_on_labels(located, work)?;
                tags.extend(labels::tags(&located.node.labels));
            }
            // A proxy refuses its whole file for one backend with port 0.
            let is_portless = !instances.is_empty() && instances.iter().all(|it| it.port == 0);
            if is_portless && self.uses_ports && query != "any" {
                continue;
            }
            list.push(work.keep(record(SERVICE, [(*name).into(), strings(tags)]))?);
        }
        Ok(Value::List(list))
    }

    /// Answers `[TAG.]NAME[|STATUS,...]`. `filter` is the form with a second argument.
    fn service(&self, query: &str, filter: &str, work: &Work) -> Outcome {
        let (query, filter) = match query.split_once('|') {
            Some(_) if !filter.is_empty() => return Err("give one health filter".to_owned()),
            Some(parts) => parts,
            None => (query, if filter.is_empty() { "passing" } else { filter }),
        };
        let wanted: BTreeSet<_> = filter.split(',').map(str::trim).collect();
        let known = ["any", "passing", "warning", "critical", "maintenance"];
        if !wanted.iter().all(|status| known.contains(status)) {
            return Err(format!("invalid filter: use {}", known.join(", ")));
        }
        let query = local_query(query)?;
        // The longest end of the query that names a service is the name, and the rest is the tag.
        let nearest = query.len().saturating_sub(NAME_BYTES_MAX + 1);
        let dots = query.match_indices('.').filter(|(at, _)| *at >= nearest);
        let splits = dots.map(|(at, _)| (Some(&query[..at]), &query[at + 1..]));
        let found = std::iter::once((None, query))
            .chain(splits)
            .find_map(|(tag, name)| Some((tag, self.services.get(name)?)));
        let Some((tag, (_, instances))) = found else {
            return Ok(Value::List(Vec::new()));
        };
        let mut list = Vec::new();
        for located in instances {
            spend_on_labels(located, work)?;
            if (wanted.contains("any") || wanted.contains(status(located.instance.health)))
                && tag.is_none_or(|tag| located.tags().contains(tag))
            {
                list.push(work.keep(located.value())?);
            }
        }
        Ok(Value::List(list))
    }

    fn node(&self, name: &str, work: &Work) -> Outcome {
        let id = match self.node_names.range((name.to_owned(), "")..).next() {
            _ if name.is_empty() => self.local,
            Some((found, id)) if found == name => id,
            _ => name,
        };
        let Some((node, instances)) = self.nodes.get(id) else {
            return Ok(record(NODE_DETAIL, [Value::Null, Value::List(Vec::new())]));
        };
        for located in instances {
            spend_on_labels(located, work)?;
        }
        let services = work.list(instances.iter().map(|it| it.node_service()))?;
        Ok(record(NODE_DETAIL, [node_value(node), services]))
    }

    /// Lists the routes, most specific first. Of the services that claim one route, the first by
    /// name gets it.
    fn routes(&self, work: &Work) -> Outcome {
        let mut claims: Vec<(Route, &Service, &[Located<'_>])> = Vec::new();
        for (service, instances) in self.services.values() {
            work.spend(1, STEP_BYTES + label_bytes(&service.labels))?;
            let routes = labels::routes(&service.labels);
            claims.extend(routes.map(|route| (route, *service, instances.as_slice())));
        }
        claims.sort_by(|a, b| a.0.precedence().cmp(&b.0.precedence()));
        claims.dedup_by(|a, b| a.0.precedence() == b.0.precedence());
        let mut list = Vec::new();
        for (number, (route, service, instances)) in claims.into_iter().enumerate() {
            work.spend(1 + instances.len(), STEP_BYTES)?;
            let at_port = instances.iter().map(|it| Located {
                port: it.port_for(&route),
                ..*it
            });
            // Without tags and metadata, which would multiply the cost of a service's routes.
            let backends = at_port.filter(Located::is_serving).map(|it| {
                map([
                    ("ID", it.instance.task.as_str().into()),
                    ("Address", it.instance.address.to_string().into()),
                    ("Port", i64::from(it.port).into()),
                    ("Endpoint", it.endpoint()),
                ])
            });
            let values = [
                format!("{}_{number}", service.name).into(),
                service.name.as_str().into(),
                route.host.as_str().into(),
                route.path.as_str().into(),
                route.host_pattern().into(),
                route.path_pattern().into(),
                work.list(backends)?,
            ];
            list.push(work.keep(record(ROUTE, values))?);
        }
        Ok(Value::List(list))
    }

    /// Returns the reader's own keys, and those below `services/` for one service or for all.
    fn keys(&self, only: Option<&str>, work: &Work) -> Result<Vec<(String, Value)>, String> {
        let services: Vec<_> = match only {
            Some(name) => self.services.get(name).into_iter().collect(),
            None => self.services.values().collect(),
        };
        work.spend(1, label_bytes(self.own_labels))?;
        let own = labels::service_meta(self.own_labels).filter(|it| !it.0.starts_with("services/"));
        let mut keys: Vec<(String, Value)> = own.map(|(k, v)| (k.to_owned(), v.into())).collect();
        work.spend(keys.len(), STEP_BYTES)?;
        for (service, instances) in services {
            work.spend(1 + instances.len(), 4 * STEP_BYTES)?;
            for located in instances.iter().filter(|it| it.is_serving()) {
                let path = format!("services/{}/{}", service.name, located.instance.task);
                keys.push((path, located.endpoint()));
            }
        }
        keys.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(keys)
    }

    fn key(&self, path: &str, work: &Work) -> Result<Option<Value>, String> {
        let path = path.trim_start_matches('/');
        let service = path.split('/').nth(1).unwrap_or_default();
        let mut keys = self.keys(Some(service), work)?.into_iter();
        Ok(keys.find(|(it, _)| it == path).map(|(_, value)| value))
    }

    /// Lists the keys in a directory, and with `is_deep` those below it.
    fn pairs(&self, directory: &str, is_deep: bool, work: &Work) -> Outcome {
        let prefix = match directory.trim_matches('/') {
            "" if directory.is_empty() => return Ok(Value::List(Vec::new())),
            "" => String::new(),
            trimmed => format!("{trimmed}/"),
        };
        let service = prefix.split('/').nth(1).filter(|it| !it.is_empty());
        let keys = self.keys(service, work)?.into_iter();
        work.list(keys.filter_map(|(path, value)| {
            let key = path.strip_prefix(&prefix)?;
            let is_listed = is_deep || !key.contains('/');
            is_listed.then(|| record(PAIR, [path.as_str().into(), key.into(), value]))
        }))
    }
}

fn label_bytes(labels: &Labels) -> usize {
    labels.iter().map(|(k, v)| k.len() + v.len()).sum()
}

/// Charges for reading the labels of an instance's service and node.
fn spend_on_labels(located: &Located<'_>, work: &Work) -> Result<(), String> {
    let bytes = label_bytes(&located.service.labels) + label_bytes(&located.node.labels);
    work.spend(1, STEP_BYTES + bytes)
}

/// Refuses the parts of consul-template's queries that a swarm has no meaning for.
fn local_query(query: &str) -> Result<&str, String> {
    let is_near = query.contains('~') && !query.contains('/');
    if is_near || query.contains(['@', '?']) {
        return Err("a swarm has no @datacenter, ~near or ?query: remove it".to_owned());
    }
    Ok(query)
}
