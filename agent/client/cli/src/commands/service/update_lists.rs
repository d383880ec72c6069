//! Applies the `-add` and `-rm` flags of `service update` to a service's lists.
//!
//! The lists differ in whether duplicates are kept, and in whether an item that is both added and
//! removed remains. Each follows Docker's client, so that a later update from either client finds
//! no spurious change.

use super::spec::{
    any_changed, config_references, network_id, parse_capabilities, parse_each, parse_mounts,
    parse_network, parse_ports, secret_references, to_hosts_line,
};
use crate::args::flags::Flags;
use crate::opts::service::{parse_generic_resource, parse_preference};
use crate::opts::{self, pairs};
use skep_client::Client;
use skep_console::exit::{CliResult, Exit};
use skep_model::{
    ConfigReference, ContainerSpec, Empty, GenericResource, Labels, Mount, PortConfig, ServiceSpec,
    TaskSpec, Ulimit,
};
use std::collections::BTreeSet;

/// The special capability name that clears a list.
const RESET_CAPABILITIES: &str = "RESET";
const ALL_CAPABILITIES: &str = "ALL";

/// Applies the flags to all lists of a spec.
pub(super) fn apply_flags(client: &Client, flags: &Flags, spec: &mut ServiceSpec) -> CliResult {
    update_map(flags, "label", &mut spec.labels);
    let container = &mut spec.task_template.container_spec;
    update_map(flags, "container-label", &mut container.labels);
    update_map(flags, "sysctl", &mut container.sysctls);
    update_env(flags, &mut container.env)?;
    update_groups_and_dns(flags, container);
    update_mounts(flags, &mut container.mounts)?;
    update_ulimits(flags, &mut container.ulimits)?;
    update_hosts(flags, &mut container.hosts)?;
    update_file_refs(client, flags, container)?;
    sync_credential_spec(client, flags, container)?;
    update_capabilities(flags, container);
    update_placement(flags, &mut spec.task_template)?;
    update_generic_resources(flags, &mut spec.task_template)?;
    update_networks(client, flags, spec)?;
    update_ports(flags, spec)
}

/// Returns true if `FLAG-add` or `FLAG-rm` was given.
fn is_changed(flags: &Flags, flag: &str) -> bool {
    any_changed(flags, &[&format!("{flag}-add"), &format!("{flag}-rm")])
}

fn added<'a>(flags: &'a Flags, flag: &str) -> &'a [String] {
    flags.list(&format!("{flag}-add"))
}

fn removed<'a>(flags: &'a Flags, flag: &str) -> &'a [String] {
    flags.list(&format!("{flag}-rm"))
}

/// Returns the part of `key=value` before the equals sign, or all of it if there is none.
fn key_of(pair: &str) -> &str {
    pair.split_once('=').map_or(pair, |(key, _)| key)
}

/// Each added item replaces the item with the same key, or is appended.
fn upsert<T>(items: &mut Vec<T>, added: Vec<T>, key: impl Fn(&T) -> &str) {
    for item in added {
        match items.iter_mut().find(|old| key(old) == key(&item)) {
            Some(old) => *old = item,
            None => items.push(item),
        }
    }
}

fn update_map(flags: &Flags, flag: &str, map: &mut Labels) {
    for arg in removed(flags, flag) {
        map.remove(key_of(arg));
    }
    map.extend(pairs::to_map(added(flags, flag)));
}

fn update_env(flags: &Flags, env: &mut Vec<String>) -> CliResult {
    let added = pairs::environment(&[], added(flags, "env"))?;
    let to_remove = removed(flags, "env");
    env.retain(|variable| !to_remove.iter().any(|name| name == key_of(variable)));
    upsert(env, added, |variable| key_of(variable));
    Ok(())
}

/// Updates the groups, which keep duplicates, and the DNS settings, which do not.
fn update_groups_and_dns(flags: &Flags, container: &mut ContainerSpec) {
    if is_changed(flags, "group") {
        update_strings(flags, "group", &mut container.groups);
    }
    let dns_flags = ["dns", "dns-search", "dns-option"];
    if dns_flags.iter().any(|flag| is_changed(flags, flag)) {
        let dns = container.dns_config.get_or_insert_default();
        let lists = [&mut dns.nameservers, &mut dns.search, &mut dns.options];
        for (flag, list) in dns_flags.into_iter().zip(lists) {
            update_strings(flags, flag, list);
            list.dedup();
        }
    }
}

/// Updates and sorts a list of strings. Removal wins over addition.
fn update_strings(flags: &Flags, flag: &str, list: &mut Vec<String>) {
    list.extend_from_slice(added(flags, flag));
    list.retain(|item| !removed(flags, flag).contains(item));
    list.sort();
}

fn update_mounts(flags: &Flags, mounts: &mut Vec<Mount>) -> CliResult {
    if !is_changed(flags, "mount") {
        return Ok(());
    }
    let added = parse_mounts(added(flags, "mount"))?;
    let targets: BTreeSet<&String> = added.iter().map(|mount| &mount.target).collect();
    if targets.len() < added.len() {
        return Err(Exit::failure("duplicate mount target"));
    }
    upsert(mounts, added, |mount| &mount.target);
    mounts.retain(|mount| !removed(flags, "mount").contains(&mount.target));
    mounts.sort_by(|a, b| (&a.source, &a.target).cmp(&(&b.source, &b.target)));
    Ok(())
}

fn update_ulimits(flags: &Flags, limits: &mut Vec<Ulimit>) -> CliResult {
    if !is_changed(flags, "ulimit") {
        return Ok(());
    }
    let added = parse_each(added(flags, "ulimit"), opts::resources::ulimit)?;
    let to_remove = removed(flags, "ulimit");
    limits.retain(|limit| !to_remove.iter().any(|arg| key_of(arg) == limit.name));
    upsert(limits, added, |limit| &limit.name);
    limits.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(())
}

/// Updates the /etc/hosts lines, each an address and its names. `--host-rm NAME` or `NAME:IP`
/// removes one name from a line.
fn update_hosts(flags: &Flags, hosts: &mut Vec<String>) -> CliResult {
    if !is_changed(flags, "host") {
        return Ok(());
    }
    let added = parse_each(added(flags, "host"), to_hosts_line)?;
    let kept = std::mem::take(hosts).into_iter().filter_map(|line| {
        let mut fields = line.split_whitespace();
        let address = fields.next()?;
        let is_removed = |name: &&str| {
            removed(flags, "host")
                .iter()
                .any(|arg| match arg.split_once([':', '=']) {
                    Some((host, ip)) => host == *name && ip == address,
                    None => arg == name,
                })
        };
        let names: Vec<&str> = fields.filter(|name| !is_removed(name)).collect();
        (!names.is_empty()).then(|| format!("{address} {}", names.join(" ")))
    });
    for line in kept.chain(added) {
        if !hosts.contains(&line) {
            hosts.push(line);
        }
    }
    Ok(())
}

/// Updates the secrets and configs.
fn update_file_refs(client: &Client, flags: &Flags, container: &mut ContainerSpec) -> CliResult {
    let secrets = &mut container.secrets;
    let configs = &mut container.configs;
    secrets.retain(|secret| !removed(flags, "secret").contains(&secret.secret_name));
    secrets.extend(secret_references(client, added(flags, "secret"))?);
    configs.retain(|config| !removed(flags, "config").contains(&config.config_name));
    configs.extend(config_references(client, added(flags, "config"))?);
    Ok(())
}

/// Keeps the config that serves as the credential spec in `Configs`, as a `Runtime` entry without a
/// file. Removes that entry when it is no longer used.
pub(super) fn sync_credential_spec(
    client: &Client,
    flags: &Flags,
    container: &mut ContainerSpec,
) -> CliResult {
    let privileges = container.privileges.as_mut();
    let credentials = privileges.and_then(|privileges| privileges.credential_spec.as_mut());
    let config = credentials
        .as_ref()
        .map_or("", |spec| &spec.config)
        .to_owned();
    container.configs.retain(|entry| {
        entry.runtime.is_none() || entry.config_id == config || entry.config_name == config
    });
    // If this command set the credential spec, resolve the config's name to its ID.
    let is_new = !config.is_empty() && flags.changed("credential-spec");
    let Some(credentials) = credentials.filter(|_| is_new) else {
        return Ok(());
    };
    for reference in config_references(client, &[config])? {
        credentials.config.clone_from(&reference.config_id);
        let reference = ConfigReference {
            file: None,
            runtime: Some(Empty {}),
            ..reference
        };
        if !container.configs.contains(&reference) {
            container.configs.push(reference);
        }
    }
    Ok(())
}

/// Updates the capabilities. Adding a dropped capability, or dropping an added one, only removes it
/// from the other list. One that is both added and dropped is added.
fn update_capabilities(flags: &Flags, container: &mut ContainerSpec) {
    if !any_changed(flags, &["cap-add", "cap-drop"]) {
        return;
    }
    let cap_add = &mut container.capability_add;
    let cap_drop = &mut container.capability_drop;
    let parse = |flag: &str, list: &mut Vec<String>| {
        let mut names = parse_capabilities(flags.list(flag));
        if let Some(at) = names.iter().position(|name| name == RESET_CAPABILITIES) {
            names.remove(at);
            list.clear();
        }
        names
    };
    let add = parse("cap-add", cap_add);
    let drop = parse("cap-drop", cap_drop);
    for name in drop.iter().filter(|name| !add.contains(name)) {
        cancel_or_add(name, cap_add, cap_drop);
    }
    for name in &add {
        cancel_or_add(name, cap_drop, cap_add);
    }
    for list in [cap_add, cap_drop] {
        list.sort();
        if list.iter().any(|name| name == ALL_CAPABILITIES) {
            *list = vec![ALL_CAPABILITIES.to_owned()];
        }
    }
}

/// Removes a capability from `opposite`, or adds it to `list` if it was not there.
fn cancel_or_add(name: &String, opposite: &mut Vec<String>, list: &mut Vec<String>) {
    match opposite.iter().position(|item| item == name) {
        Some(at) => {
            opposite.remove(at);
        }
        None if !list.contains(name) => list.push(name.clone()),
        None => {}
    }
}

fn update_placement(flags: &Flags, task: &mut TaskSpec) -> CliResult {
    if is_changed(flags, "constraint") {
        let placement = task.placement.get_or_insert_default();
        update_strings(flags, "constraint", &mut placement.constraints);
    }
    if is_changed(flags, "placement-pref") {
        let to_remove = parse_each(removed(flags, "placement-pref"), parse_preference)?;
        let added = parse_each(added(flags, "placement-pref"), parse_preference)?;
        let preferences = &mut task.placement.get_or_insert_default().preferences;
        preferences.retain(|preference| !to_remove.contains(preference));
        preferences.extend(added);
    }
    Ok(())
}

fn update_generic_resources(flags: &Flags, task: &mut TaskSpec) -> CliResult {
    fn kind(resource: &GenericResource) -> &str {
        let discrete = resource.discrete_resource_spec.as_ref();
        discrete.map_or("", |discrete| &discrete.kind)
    }
    if !is_changed(flags, "generic-resource") {
        return Ok(());
    }
    let added = parse_each(added(flags, "generic-resource"), parse_generic_resource)?;
    let resources = task.resources.get_or_insert_default();
    let list = &mut resources
        .reservations
        .get_or_insert_default()
        .generic_resources;
    upsert(list, added, kind);
    for name in removed(flags, "generic-resource") {
        let Some(at) = list.iter().position(|resource| kind(resource) == name) else {
            return Err(Exit::failure(format!(
                "could not find generic-resource `{name}` to remove it"
            )));
        };
        list.remove(at);
    }
    Ok(())
}

fn update_networks(client: &Client, flags: &Flags, spec: &mut ServiceSpec) -> CliResult {
    if !is_changed(flags, "network") {
        return Ok(());
    }
    let to_remove = parse_each(removed(flags, "network"), |name| network_id(client, name))?;
    // Older daemons kept the networks at the top level of the spec.
    let top_level = std::mem::take(&mut spec.networks);
    let networks = &mut spec.task_template.networks;
    if networks.is_empty() {
        *networks = top_level;
    }
    networks.retain(|network| !to_remove.contains(&network.target));
    for arg in added(flags, "network") {
        let added = parse_network(client, arg)?;
        if networks
            .iter()
            .any(|network| network.target == added.target)
        {
            let name = opts::networks::parse_attachment(arg)?.target;
            return Err(Exit::failure(format!(
                "service is already attached to network {name}"
            )));
        }
        networks.push(added);
    }
    networks.sort_by(|a, b| a.target.cmp(&b.target));
    Ok(())
}

/// Updates the published ports. An existing port is not added again, even if the same command
/// removes it.
fn update_ports(flags: &Flags, spec: &mut ServiceSpec) -> CliResult {
    if !is_changed(flags, "publish") {
        return Ok(());
    }
    // A target port can be published once per protocol and mode.
    let target_key = |port: &PortConfig| {
        let mode = if port.is_ingress() { "ingress" } else { "host" };
        format!("{}/{}/{mode}", port.target_port, port.protocol())
    };
    let key = |port: &PortConfig| format!("{}:{}", port.published_port, target_key(port));
    let to_remove = parse_ports(removed(flags, "publish"))?;
    let to_remove: Vec<String> = to_remove.iter().map(target_key).collect();
    let added = parse_ports(added(flags, "publish"))?.into_iter();
    let ports = &mut spec.endpoint_spec.get_or_insert_default().ports;
    let before: Vec<String> = ports.iter().map(key).collect();
    ports.retain(|port| !to_remove.contains(&target_key(port)));
    ports.extend(added.filter(|port| !before.contains(&key(port))));
    ports.sort_by_key(key);
    Ok(())
}
