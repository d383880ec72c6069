//! The catalog of networks: local ones, stored on disk, and swarm ones, as last received.
//!
//! Validates and assigns names, IDs and subnets, using Docker's error messages. It does not track
//! which containers are attached.
//!
//! Invariants: local networks never overlap, and the file is written only when they change.

pub(crate) mod config;
mod config_from;
pub(crate) mod default_bridge;
pub(crate) mod macvlan_options;

use crate::cidr;
use config::{DEFAULT_BRIDGE, option, parse_bool, parse_subnet};
use ipnet::IpNet;
use skep_base::error::{Error, Result};
use skep_base::{damage, disk, mirror};
use skep_control::request::{check_ipam, check_mtu, check_reserved};
use skep_model::{
    IpamConfig, Labels, Meta, Network as NetworkRecord, NetworkId, NetworkSpec, WallTime,
};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

/// The predefined networks and their drivers.
const PREDEFINED: [(&str, &str); 3] = [("bridge", "bridge"), ("host", "host"), ("none", "null")];
/// Docker's default address pools: each block and the prefix length of its subnets.
const POOLS: [(&str, u8); 7] = [
    ("172.17.0.0/16", 16),
    ("172.18.0.0/16", 16),
    ("172.19.0.0/16", 16),
    ("172.20.0.0/14", 16),
    ("172.24.0.0/14", 16),
    ("172.28.0.0/14", 16),
    ("192.168.0.0/16", 20),
];
/// The maximum length of an interface name (`IFNAMSIZ` without the NUL).
const LINK_NAME_MAX: usize = 15;

pub(crate) struct Catalog {
    path: PathBuf,
    pub(super) local: BTreeMap<NetworkId, NetworkRecord>,
    /// The swarm's networks, with this node's local settings applied.
    pub(super) cluster: BTreeMap<NetworkId, NetworkRecord>,
}

impl Catalog {
    /// Loads the catalog and adds any missing predefined networks. `occupied` holds the prefixes
    /// that the host already has routes for.
    pub(crate) fn open(data_dir: &Path, occupied: &[IpNet], now: WallTime) -> Result<Self> {
        let dir = data_dir.join("node");
        std::fs::create_dir_all(&dir).map_err(|e| disk::io_error("create", &dir, &e))?;
        let path = dir.join("networks");
        // Swarm tasks need no local networks, so a damaged file must not prevent startup.
        let records = mirror::read::<Vec<NetworkRecord>>(&path);
        let is_lost = records
            .as_ref()
            .inspect_err(|e| log::error!("{e}"))
            .is_err();
        let records = records.ok().flatten().unwrap_or_default();
        let mut catalog = Self {
            path,
            local: records.into_iter().map(|r| (r.id.clone(), r)).collect(),
            cluster: BTreeMap::new(),
        };
        let mut changed = false;
        for (name, driver) in PREDEFINED {
            if !catalog.local.values().any(|r| r.spec.name == name) {
                let spec = catalog.predefined_spec(name, driver, occupied)?;
                catalog.insert(spec, now);
                changed = true;
            }
        }
        if changed && let Err(error) = catalog.save() {
            log::error!("{error}; the predefined networks get other IDs at the next start");
        }
        if is_lost {
            damage::report(&catalog.path, "make this node's own networks again");
        }
        Ok(catalog)
    }

    fn predefined_spec(&self, name: &str, driver: &str, occupied: &[IpNet]) -> Result<NetworkSpec> {
        let mut spec = NetworkSpec {
            name: name.into(),
            driver: driver.into(),
            scope: "local".into(),
            enable_ipv4: Some(true),
            enable_ipv6: Some(false),
            ..NetworkSpec::default()
        };
        spec.ipam.driver = "default".into();
        if driver == "bridge" {
            let options = [
                (option::DEFAULT, "true"),
                (option::ICC, "true"),
                (option::MASQUERADE, "true"),
                (option::HOST_BINDING, "0.0.0.0"),
                (option::NAME, DEFAULT_BRIDGE),
                (option::MTU, "1500"),
            ];
            spec.options = options
                .into_iter()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect();
            // A VPN may claim every private range. The bridge is then confined, and the agent starts.
            let subnet = self
                .free_subnet(occupied)
                .or_else(|_| self.free_subnet(&[]));
            spec.ipam.config = vec![subnet?];
        }
        Ok(spec)
    }

    fn insert(&mut self, spec: NetworkSpec, now: WallTime) -> NetworkId {
        let id = NetworkId(crate::random::random_hex::<32>());
        let record = NetworkRecord {
            id: id.clone(),
            meta: Meta {
                created_at: now,
                updated_at: now,
                ..Meta::default()
            },
            spec,
            vni: 0,
        };
        self.local.insert(id.clone(), record);
        id
    }

    fn save(&self) -> Result<()> {
        let records: Vec<&NetworkRecord> = self.local.values().collect();
        mirror::write(&self.path, &records)
    }

    /// Replaces all swarm networks. Returns whether they changed.
    pub(crate) fn set_cluster(&mut self, networks: Vec<NetworkRecord>) -> bool {
        let cluster = networks.into_iter().map(|n| (n.id.clone(), n)).collect();
        let before = std::mem::replace(&mut self.cluster, cluster);
        self.reapply_templates();
        self.cluster != before
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &NetworkRecord> {
        self.local.values().chain(self.cluster.values())
    }

    pub(crate) fn get(&self, id: &str) -> Option<&NetworkRecord> {
        let id = NetworkId(id.to_owned());
        self.local.get(&id).or_else(|| self.cluster.get(&id))
    }

    /// Finds a network by full ID, name or unique ID prefix, in that order.
    pub(crate) fn find(&self, reference: &str) -> Result<&NetworkRecord> {
        let not_found = || Error::not_found(format!("network {reference} not found"));
        if reference.is_empty() {
            return Err(not_found());
        }
        let exact = self
            .get(reference)
            .or_else(|| self.all().find(|record| record.spec.name == reference));
        if let Some(record) = exact {
            return Ok(record);
        }
        let mut by_prefix = self.all().filter(|r| r.id.as_str().starts_with(reference));
        match (by_prefix.next(), by_prefix.count()) {
            (None, _) => Err(not_found()),
            (Some(one), 0) => Ok(one),
            (Some(_), more) => Err(Error::invalid(format!(
                "network {reference} is ambiguous ({} matches found based on ID prefix)",
                more + 1
            ))),
        }
    }

    /// Creates a local network.
    pub(crate) fn create(
        &mut self,
        mut spec: NetworkSpec,
        occupied: &[IpNet],
        now: WallTime,
    ) -> Result<NetworkId> {
        self.check_name(&spec.name)?;
        spec.scope = "local".into();
        if spec.ipam.driver.is_empty() {
            spec.ipam.driver = "default".into();
        }
        if spec.config_only {
            config_from::check_template(&mut spec)?;
            macvlan_options::check_wired(&spec)?;
            return self.insert_and_save(spec, now);
        }
        self.inherit(&mut spec)?;
        check_driver(&mut spec)?;
        check_options(&spec.options)?;
        macvlan_options::check(&spec, self.all())?;
        check_ipam(&spec.ipam)?;
        spec.enable_ipv4.get_or_insert(true);
        spec.enable_ipv6.get_or_insert(false);
        let requested = spec.ipam.config.clone();
        self.allocate_subnets(&mut spec, occupied)?;
        check_reserved(&spec.ipam.config)?;
        // For an explicit subnet, Docker reports only the gateway that the user gave. Terraform
        // recreates a network that reports more.
        for (config, requested) in spec.ipam.config.iter_mut().zip(requested) {
            if !requested.subnet.is_empty() {
                config.gateway = requested.gateway;
            }
        }
        check_bridge(&spec)?;
        self.check_bridge_name(&spec)?;
        self.insert_and_save(spec, now)
    }

    fn insert_and_save(&mut self, spec: NetworkSpec, now: WallTime) -> Result<NetworkId> {
        let id = self.insert(spec, now);
        if let Err(e) = self.save() {
            self.local.remove(&id);
            return Err(e);
        }
        self.reapply_templates();
        Ok(id)
    }

    /// Removes a local network. The caller must check that no container is attached.
    pub(crate) fn remove(&mut self, id: &NetworkId) -> Result<()> {
        let Some(record) = self.local.remove(id) else {
            return Err(Error::not_found(format!("network {id} not found")));
        };
        if let Err(e) = self.save() {
            self.local.insert(id.clone(), record);
            return Err(e);
        }
        Ok(())
    }

    /// Returns the ingress network, over which nodes forward clients to tasks on other nodes.
    pub(crate) fn ingress(&self) -> Option<&NetworkId> {
        let ingress = self.all().find(|record| record.spec.ingress)?;
        Some(&ingress.id)
    }

    /// Returns whether the network is local to this node.
    pub(crate) fn is_local(&self, id: &NetworkId) -> bool {
        self.local.contains_key(id)
    }

    fn check_name(&self, name: &str) -> Result<()> {
        if is_predefined(name) || name == "default" {
            return Err(Error::forbidden(format!(
                "operation is not permitted on predefined {name} network "
            )));
        }
        if name.trim().is_empty() {
            return Err(Error::invalid("invalid name: name is empty"));
        }
        // Docker checks nothing else. Also reject names that would break paths or lines.
        if name != name.trim() || name.contains(|c: char| c == '/' || c.is_control()) {
            return Err(Error::invalid(format!(
                "invalid name \"{}\": no slashes, control characters or spaces at its ends",
                name.escape_debug()
            )));
        }
        if self.all().any(|record| record.spec.name == name) {
            return Err(Error::conflict(format!(
                "network with name {name} already exists"
            )));
        }
        Ok(())
    }

    fn check_bridge_name(&self, spec: &NetworkSpec) -> Result<()> {
        let Some(name) = spec.options.get(option::NAME) else {
            return Ok(());
        };
        let taken = self
            .all()
            .any(|record| record.spec.options.get(option::NAME) == Some(name));
        if taken {
            return Err(Error::conflict(format!(
                "cannot create network {}: bridge name {name} is already in use by another network",
                spec.name
            )));
        }
        Ok(())
    }

    fn allocate_subnets(&self, spec: &mut NetworkSpec, occupied: &[IpNet]) -> Result<()> {
        let mut in_use: Vec<IpNet> = self.subnets().collect();
        // A macvlan network's gateway is on the external LAN, so none is assigned here.
        let has_gateway = spec.driver != macvlan_options::DRIVER;
        for config in &mut spec.ipam.config {
            if config.subnet.is_empty() {
                config.subnet = self.free_subnet(occupied)?.subnet;
            }
            let Some(requested) = parse_subnet(config) else {
                continue;
            };
            if in_use
                .iter()
                .any(|in_use| cidr::overlaps(*in_use, requested.prefix))
            {
                return Err(Error::forbidden(
                    "invalid pool request: Pool overlaps with other one on this address space",
                ));
            }
            in_use.push(requested.prefix);
            if requested.gateway.is_none() && has_gateway {
                config.gateway = cidr::default_gateway(requested.prefix).to_string();
            }
        }
        let has = |v4: bool| {
            let mut prefixes = spec.ipam.config.iter().filter_map(parse_subnet);
            prefixes.any(|s| s.prefix.addr().is_ipv4() == v4)
        };
        let has_v4 = has(true);
        let has_v6 = has(false);
        let mut missing = Vec::new();
        if spec.enable_ipv4 != Some(false) && !has_v4 {
            missing.push(self.free_subnet(occupied)?);
        }
        if spec.enable_ipv6 == Some(true) && !has_v6 {
            missing.push(unique_local_subnet());
        }
        for mut config in missing {
            if !has_gateway {
                config.gateway.clear();
            }
            spec.ipam.config.push(config);
        }
        Ok(())
    }

    fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let networks = self.all().filter(|record| !record.spec.config_only);
        let configs = networks.flat_map(|record| &record.spec.ipam.config);
        configs.filter_map(parse_subnet).map(|subnet| subnet.prefix)
    }

    /// Returns the first subnet of Docker's default pools that overlaps no network or host route.
    fn free_subnet(&self, occupied: &[IpNet]) -> Result<IpamConfig> {
        let in_use: Vec<IpNet> = self.subnets().chain(occupied.iter().copied()).collect();
        for (block, length) in POOLS {
            let candidates = cidr::parse(block).and_then(|block| block.subnets(length).ok());
            for candidate in candidates.into_iter().flatten() {
                if !in_use
                    .iter()
                    .any(|in_use| cidr::overlaps(*in_use, candidate))
                {
                    return Ok(IpamConfig {
                        subnet: candidate.to_string(),
                        gateway: cidr::default_gateway(candidate).to_string(),
                        ..IpamConfig::default()
                    });
                }
            }
        }
        Err(Error::invalid(
            "all predefined address pools have been fully subnetted",
        ))
    }
}

pub(crate) fn is_predefined(name: &str) -> bool {
    PREDEFINED.iter().any(|(predefined, _)| *predefined == name)
}

fn check_driver(spec: &mut NetworkSpec) -> Result<()> {
    match spec.driver.as_str() {
        "" | "default" | "bridge" => spec.driver = "bridge".into(),
        macvlan_options::DRIVER => {}
        "host" | "null" => {
            return Err(Error::forbidden(format!(
                "only one instance of \"{}\" network is allowed",
                spec.driver
            )));
        }
        "ipvlan" => {
            return Err(Error::not_implemented(
                "network driver ipvlan is not supported: use macvlan, or host for direct access to the node's links",
            ));
        }
        other => return Err(Error::not_found(format!("plugin \"{other}\" not found"))),
    }
    if spec.ingress {
        return Err(Error::forbidden(
            "Ingress network can only be global scope network",
        ));
    }
    Ok(())
}

/// Checks that a bridge network has at most one subnet, and so one gateway, per IP family.
fn check_bridge(spec: &NetworkSpec) -> Result<()> {
    let subnets = || spec.ipam.config.iter().filter_map(parse_subnet);
    let v4_count = subnets()
        .filter(|subnet_config| subnet_config.prefix.addr().is_ipv4())
        .count();
    if spec.driver == "bridge" && (v4_count > 1 || subnets().count() - v4_count > 1) {
        return Err(Error::forbidden(
            "bridge driver doesn't support multiple subnets",
        ));
    }
    Ok(())
}

fn check_options(options: &Labels) -> Result<()> {
    if let Some(name) = options.get(option::NAME)
        && (name.is_empty()
            || name.len() > LINK_NAME_MAX
            || name.contains(|c: char| c == '/' || c.is_whitespace() || !c.is_ascii())
            || name == "."
            || name == "..")
    {
        return Err(Error::invalid(format!(
            "invalid bridge name \"{name}\": at most {LINK_NAME_MAX} characters, without / and spaces"
        )));
    }
    for key in [option::ICC, option::MASQUERADE] {
        let value = options.get(key).map_or("true", String::as_str);
        if parse_bool(value).is_none() {
            // Docker's message includes Go's parse error.
            return Err(Error::invalid(format!(
                "failed to parse {key} value: {value} (strconv.ParseBool: parsing \"{value}\": invalid syntax)"
            )));
        }
    }
    Ok(check_mtu(options)?)
}

/// Returns a random IPv6 unique local /64 subnet (RFC 4193).
fn unique_local_subnet() -> IpamConfig {
    let random = crate::random::random_bytes::<7>();
    let mut octets = [0; 16];
    octets[0] = 0xfd;
    octets[1..8].copy_from_slice(&random);
    let block = IpNet::new_assert(IpAddr::from(octets), 64);
    IpamConfig {
        subnet: block.to_string(),
        gateway: cidr::default_gateway(block).to_string(),
        ..IpamConfig::default()
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use skep_base::error::Kind;

    pub(crate) fn catalog(occupied: &[&str]) -> (Catalog, PathBuf) {
        let dir =
            std::env::temp_dir().join(format!("skep-net-{}", crate::random::random_hex::<8>()));
        let occupied: Vec<_> = occupied.iter().filter_map(|p| cidr::parse(p)).collect();
        let catalog = Catalog::open(&dir, &occupied, WallTime::default()).unwrap();
        (catalog, dir)
    }

    fn spec(name: &str, subnet: &str) -> NetworkSpec {
        let mut spec = NetworkSpec {
            name: name.into(),
            ..NetworkSpec::default()
        };
        if !subnet.is_empty() {
            spec.ipam.config = vec![IpamConfig {
                subnet: subnet.into(),
                ..IpamConfig::default()
            }];
        }
        spec
    }

    fn create(catalog: &mut Catalog, spec: NetworkSpec) -> Result<String> {
        let id = catalog.create(spec, &[], WallTime::default())?;
        Ok(catalog.get(id.as_str()).unwrap().spec.ipam.config[0]
            .subnet
            .clone())
    }

    #[test]
    fn uses_docker_default_pools_and_skips_occupied_subnets() {
        let (catalog, dir) = catalog(&["172.17.3.0/24"]);
        let bridge = catalog.find("bridge").unwrap();
        assert_eq!(bridge.spec.ipam.config[0].subnet, "172.18.0.0/16");
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn a_lost_catalog_is_reported_and_replaced() {
        let (mut before, dir) = catalog(&[]);
        create(&mut before, spec("own", "")).unwrap();
        std::fs::write(&before.path, "torn").unwrap();
        std::fs::write(mirror::copy_path(&before.path), "torn").unwrap();
        let after = Catalog::open(&dir, &[], WallTime::default()).unwrap();
        assert!(after.find("bridge").is_ok() && after.find("own").is_err());
        assert!(
            damage::warnings()
                .iter()
                .any(|warning| warning.text.contains(before.path.to_str().unwrap()))
        );
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn allocates_subnets_until_the_pools_are_exhausted() {
        let (mut catalog, dir) = catalog(&[]);
        assert_eq!(
            create(&mut catalog, spec("a", "")).unwrap(),
            "172.18.0.0/16"
        );
        for number in 0..29 {
            create(&mut catalog, spec(&format!("n{number}"), "")).unwrap();
        }
        let last = catalog.find("n28").unwrap().spec.ipam.config[0]
            .subnet
            .clone();
        assert_eq!(last, "192.168.240.0/20");
        let refused = create(&mut catalog, spec("more", "")).unwrap_err();
        assert_eq!(
            refused.message,
            "all predefined address pools have been fully subnetted"
        );
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn implicit_gateway_of_an_explicit_subnet_is_used_but_not_reported() {
        let (mut catalog, dir) = catalog(&[]);
        create(&mut catalog, spec("named", "10.1.0.0/24")).unwrap();
        create(&mut catalog, spec("free", "")).unwrap();
        for (name, reported, effective) in [
            ("named", "", "10.1.0.1"),
            ("free", "172.18.0.1", "172.18.0.1"),
        ] {
            let record = catalog.find(name).unwrap();
            assert_eq!(record.spec.ipam.config[0].gateway, reported);
            let subnet = &super::config::network_config(record).subnets[0];
            assert_eq!(subnet.gateway, effective.parse().ok());
            assert_eq!(subnet.reserved, [effective.parse::<IpAddr>().unwrap()]);
        }
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn refusals_are_in_dockers_words() {
        let (mut catalog, dir) = catalog(&[]);
        create(&mut catalog, spec("a", "10.1.0.0/24")).unwrap();
        let mut refused = |name: &str, subnet: &str| {
            let error = create(&mut catalog, spec(name, subnet)).unwrap_err();
            (error.kind, error.message)
        };
        assert_eq!(
            refused("a", ""),
            (Kind::Conflict, "network with name a already exists".into())
        );
        assert_eq!(refused("bridge", "").0, Kind::Forbidden);
        assert_eq!(refused("b", "10.1.0.128/25").0, Kind::Forbidden);
        assert_eq!(
            refused("b", "10.2.0.1/24").1,
            "invalid network config:\ninvalid subnet 10.2.0.1/24: it should be 10.2.0.0/24"
        );
        assert_eq!(
            refused("b", "x").1,
            "invalid network config:\ninvalid subnet x: invalid CIDR block notation"
        );
        assert_eq!(refused("a/b", "").0, Kind::Invalid);
        std::fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn catalog_and_ids_survive_a_restart() {
        let (mut catalog, dir) = catalog(&[]);
        create(&mut catalog, spec("mine", "")).unwrap();
        let before = catalog.local.clone();
        let mut reopened = Catalog::open(&dir, &[], WallTime(7)).unwrap();
        assert_eq!(reopened.local, before);
        let id = reopened.find("mine").unwrap().id.clone();
        assert_eq!(reopened.find(id.short()).unwrap().id, id);
        reopened.remove(&id).unwrap();
        assert_eq!(
            reopened.find("mine").unwrap_err().message,
            "network mine not found"
        );
        assert_eq!(reopened.find("").unwrap_err().kind, Kind::NotFound);
        std::fs::remove_dir_all(dir).unwrap();
    }
}
