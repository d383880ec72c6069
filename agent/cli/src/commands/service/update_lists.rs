//! Applies the `-add` and `-rm` flags of `service update` to a service's lists.
//!
//! The lists differ in whether duplicates are kept, and in whether an item that is both added and
//! removed remains. Each follows Docker's client, so that a later update from either client finds
//! no spurious change.

use super::create::{parse_network, to_hosts_line};
use super::spec::{any_changed, file_references, network_id};
use crate::args::command::Invocation;
use crate::args::flags::Flags;
use crate::json::Value;
use crate::opts::{self, pairs, resources};
use crate::output::exit::{CliResult, Exit};

/// The special capability name that clears a list.
const RESET_CAPABILITIES: &str = "RESET";
const ALL_CAPABILITIES: &str = "ALL";

/// Applies the flags to all lists of a spec.
pub(super) fn apply_flags(inv: &Invocation, spec: &mut Value) -> CliResult {
    let flags = &inv.flags;
    update_map(flags, "label", spec.at_mut("Labels"));
    let container = spec.at_mut("TaskTemplate.ContainerSpec");
    for (flag, field) in [("container-label", "Labels"), ("sysctl", "Sysctls")] {
        if is_changed(flags, flag) {
            update_map(flags, flag, container.at_mut(field));
        }
    }
    update_env(flags, container)?;
    update_groups_and_dns(flags, container);
    update_mounts(flags, container)?;
    update_ulimits(flags, container)?;
    update_hosts(flags, container)?;
    update_file_refs(inv, container)?;
    sync_credential_spec(inv, container)?;
    update_capabilities(flags, container);
    let task = spec.at_mut("TaskTemplate");
    update_placement(flags, task)?;
    update_generic_resources(flags, task)?;
    update_networks(inv, spec)?;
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

/// Parses the values of `FLAG-add` into JSON objects.
fn parse_added(
    flags: &Flags,
    flag: &str,
    parse: fn(&str) -> Result<serde_json::Value, String>,
) -> Result<Vec<Value>, String> {
    let args = added(flags, flag).iter();
    args.map(|arg| parse(arg).map(Value::from)).collect()
}

/// Edits a list. An empty result becomes null.
fn edit(list: &mut Value, change: impl FnOnce(&mut Vec<Value>)) {
    let mut items = list.elements().to_vec();
    change(&mut items);
    *list = match items.is_empty() {
        true => Value::Null,
        false => Value::List(items),
    };
}

/// Each added item replaces the item with the same key, or is appended.
fn upsert(items: &mut Vec<Value>, added: Vec<Value>, key: impl Fn(&Value) -> String) {
    for item in added {
        match items.iter_mut().find(|old| key(old) == key(&item)) {
            Some(old) => *old = item,
            None => items.push(item),
        }
    }
}

fn update_map(flags: &Flags, flag: &str, map: &mut Value) {
    for arg in removed(flags, flag) {
        map.remove(arg.split('=').next().unwrap_or_default());
    }
    for (key, value) in pairs::to_map(added(flags, flag)) {
        map.set(&key, value);
    }
}

fn update_env(flags: &Flags, container: &mut Value) -> CliResult {
    if !is_changed(flags, "env") {
        return Ok(());
    }
    let name = |item: &Value| item.str().split('=').next().unwrap_or("").to_owned();
    let added = pairs::environment(&[], added(flags, "env"))?;
    edit(container.at_mut("Env"), |items| {
        items.retain(|item| !removed(flags, "env").contains(&name(item)));
        upsert(items, added.into_iter().map(Value::from).collect(), name);
    });
    Ok(())
}

/// Updates the groups and the DNS settings.
fn update_groups_and_dns(flags: &Flags, container: &mut Value) {
    if is_changed(flags, "group") {
        update_strings(flags, "group", container.at_mut("Groups"), false);
    }
    let resolver = [
        ("dns", "Nameservers"),
        ("dns-search", "Search"),
        ("dns-option", "Options"),
    ];
    if resolver.iter().any(|(flag, _)| is_changed(flags, flag)) {
        for (flag, field) in resolver {
            let list = container.at_mut("DNSConfig").at_mut(field);
            update_strings(flags, flag, list, true);
        }
    }
}

/// Updates and sorts a list of strings. Removal wins over addition. `is_set` drops duplicates.
fn update_strings(flags: &Flags, flag: &str, list: &mut Value, is_set: bool) {
    edit(list, |items| {
        items.extend(
            added(flags, flag)
                .iter()
                .map(|arg| Value::from(arg.as_str())),
        );
        items.retain(|item| !removed(flags, flag).iter().any(|arg| arg == item.str()));
        items.sort_by(|one, other| one.str().cmp(other.str()));
        if is_set {
            items.dedup();
        }
    });
}

fn update_mounts(flags: &Flags, container: &mut Value) -> CliResult {
    if !is_changed(flags, "mount") {
        return Ok(());
    }
    let target = |mount: &Value| mount.text("Target").to_owned();
    let added = parse_added(flags, "mount", opts::mount::parse_mount)?;
    let mut targets: Vec<String> = added.iter().map(target).collect();
    targets.sort_unstable();
    if targets.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Exit::failure("duplicate mount target"));
    }
    edit(container.at_mut("Mounts"), |items| {
        upsert(items, added, target);
        items.retain(|mount| !removed(flags, "mount").contains(&target(mount)));
        items.sort_by_key(|mount| (mount.text("Source").to_owned(), target(mount)));
    });
    Ok(())
}

fn update_ulimits(flags: &Flags, container: &mut Value) -> CliResult {
    if !is_changed(flags, "ulimit") {
        return Ok(());
    }
    let name = |limit: &Value| limit.text("Name").to_owned();
    let added = parse_added(flags, "ulimit", resources::parse_ulimit)?;
    edit(container.at_mut("Ulimits"), |items| {
        let to_remove = removed(flags, "ulimit").iter();
        let to_remove: Vec<&str> = to_remove.filter_map(|arg| arg.split('=').next()).collect();
        items.retain(|limit| !to_remove.contains(&limit.text("Name")));
        upsert(items, added, name);
        items.sort_by_key(name);
    });
    Ok(())
}

/// Updates the /etc/hosts lines, each an address and its names. `--host-rm NAME` or `NAME:IP`
/// removes one name from a line.
fn update_hosts(flags: &Flags, container: &mut Value) -> CliResult {
    if !is_changed(flags, "host") {
        return Ok(());
    }
    let added = added(flags, "host").iter().map(|arg| to_hosts_line(arg));
    let added = added.collect::<Result<Vec<String>, _>>()?;
    edit(container.at_mut("Hosts"), |items| {
        let before = items.iter().filter_map(|line| {
            let mut fields = line.str().split_whitespace();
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
        let mut lines: Vec<String> = Vec::new();
        for line in before.chain(added) {
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
        *items = lines.into_iter().map(Value::from).collect();
    });
    Ok(())
}

/// Updates the secrets and configs.
fn update_file_refs(inv: &Invocation, container: &mut Value) -> CliResult {
    let flags = &inv.flags;
    for (kind, field, title) in [
        ("secret", "Secrets", "SecretName"),
        ("config", "Configs", "ConfigName"),
    ] {
        if is_changed(flags, kind) {
            let added = file_references(inv, kind, added(flags, kind))?;
            edit(container.at_mut(field), |items| {
                let is_removed = |item: &Value| {
                    let mut to_remove = removed(flags, kind).iter();
                    to_remove.any(|name| name == item.text(title))
                };
                items.retain(|item| !is_removed(item));
                items.extend(added);
            });
        }
    }
    Ok(())
}

/// Keeps the config that serves as the credential spec in `QuicConfigs`, as a `Runtime` entry without a
/// file. Removes that entry when it is no longer used.
pub(super) fn sync_credential_spec(inv: &Invocation, container: &mut Value) -> CliResult {
    const SPEC: &str = "Privileges.CredentialSpec";
    let config = container.at(SPEC).text("Config").to_owned();
    let is_used =
        |entry: &Value| [entry.text("ConfigID"), entry.text("ConfigName")].contains(&&*config);
    if container
        .list("Configs")
        .iter()
        .any(|entry| !entry.at("Runtime").is_null())
    {
        edit(container.at_mut("Configs"), |items| {
            items.retain(|entry| entry.at("Runtime").is_null() || is_used(entry));
        });
    }
    // If this command set the credential spec, resolve the config's name to its ID.
    if config.is_empty() || !inv.flags.changed("credential-spec") {
        return Ok(());
    }
    for mut reference in file_references(inv, "config", std::slice::from_ref(&config))? {
        let id = reference.text("ConfigID").to_owned();
        container.at_mut(SPEC).set("Config", id);
        reference.remove("File");
        reference.set("Runtime", Value::Map(Vec::new()));
        edit(container.at_mut("Configs"), |items| {
            if !items.contains(&reference) {
                items.push(reference);
            }
        });
    }
    Ok(())
}

/// Updates the capabilities. Adding a dropped capability, or dropping an added one, only removes it
/// from the other list. One that is both added and dropped is added.
fn update_capabilities(flags: &Flags, container: &mut Value) {
    if !any_changed(flags, &["cap-add", "cap-drop"]) {
        return;
    }
    let parse = |flag: &str| {
        let args = flags.list(flag).iter();
        let mut all: Vec<String> = args
            .map(|arg| opts::service::normalize_capability(arg))
            .collect();
        all.sort();
        all.dedup();
        all
    };
    let before = |container: &Value, field: &str, args: &[String]| {
        let is_reset = args.iter().any(|arg| arg == RESET_CAPABILITIES);
        let kept = container.strings(field).into_iter().filter(|_| !is_reset);
        kept.map(str::to_owned).collect::<Vec<_>>()
    };
    let (add, drop) = (parse("cap-add"), parse("cap-drop"));
    let mut cap_add = before(container, "CapabilityAdd", &add);
    let mut cap_drop = before(container, "CapabilityDrop", &drop);
    let switch = |arg: &String, from: &mut Vec<String>, to: &mut Vec<String>| match from
        .iter()
        .position(|item| item == arg)
    {
        Some(at) => {
            from.remove(at);
        }
        None if !to.contains(arg) => to.push(arg.clone()),
        None => {}
    };
    let is_capability = |arg: &&String| *arg != RESET_CAPABILITIES;
    for arg in drop
        .iter()
        .filter(is_capability)
        .filter(|arg| !add.contains(arg))
    {
        switch(arg, &mut cap_add, &mut cap_drop);
    }
    for arg in add.iter().filter(is_capability) {
        switch(arg, &mut cap_drop, &mut cap_add);
    }
    for (field, mut all) in [("CapabilityAdd", cap_add), ("CapabilityDrop", cap_drop)] {
        all.sort();
        if all.iter().any(|arg| arg == ALL_CAPABILITIES) {
            all = vec![ALL_CAPABILITIES.to_owned()];
        }
        edit(container.at_mut(field), |items| {
            *items = all.into_iter().map(Value::from).collect();
        });
    }
}

fn update_placement(flags: &Flags, task: &mut Value) -> CliResult {
    if is_changed(flags, "constraint") {
        let list = task.at_mut("Placement").at_mut("Constraints");
        update_strings(flags, "constraint", list, false);
    }
    if is_changed(flags, "placement-pref") {
        let parse = |args: &[String]| {
            let args = args.iter();
            let parse = args.map(|arg| opts::service::parse_preference(arg).map(Value::from));
            parse.collect::<Result<Vec<_>, _>>()
        };
        let to_remove = parse(removed(flags, "placement-pref"))?;
        let added = parse(added(flags, "placement-pref"))?;
        edit(task.at_mut("Placement").at_mut("Preferences"), |items| {
            items.retain(|item| !to_remove.contains(item));
            items.extend(added);
        });
    }
    Ok(())
}

fn update_generic_resources(flags: &Flags, task: &mut Value) -> CliResult {
    if !is_changed(flags, "generic-resource") {
        return Ok(());
    }
    let kind = |v: &Value| v.text("DiscreteResourceSpec.Kind").to_owned();
    let added = parse_added(
        flags,
        "generic-resource",
        opts::service::parse_generic_resource,
    )?;
    let mut missing = None;
    let list = task
        .at_mut("Resources.Reservations")
        .at_mut("GenericResources");
    edit(list, |items| {
        upsert(items, added, kind);
        for to_remove in removed(flags, "generic-resource") {
            match items.iter().position(|item| kind(item) == *to_remove) {
                Some(at) => {
                    items.remove(at);
                }
                None => missing = missing.or(Some(to_remove)),
            }
        }
    });
    match missing {
        Some(to_remove) => Err(Exit::failure(format!(
            "could not find generic-resource `{to_remove}` to remove it"
        ))),
        None => Ok(()),
    }
}

fn update_networks(inv: &Invocation, spec: &mut Value) -> CliResult {
    let flags = &inv.flags;
    if !is_changed(flags, "network") {
        return Ok(());
    }
    let mut to_remove = Vec::new();
    for name in removed(flags, "network") {
        to_remove.push(network_id(inv, name)?);
    }
    // Older daemons kept the networks at the top level of the spec.
    let before = match spec.list("TaskTemplate.Networks") {
        [] => spec.list("Networks").to_vec(),
        networks => networks.to_vec(),
    };
    let mut all: Vec<Value> = before
        .into_iter()
        .filter(|n| !to_remove.iter().any(|g| g == n.text("Target")))
        .collect();
    for arg in added(flags, "network") {
        let added = parse_network(inv, arg)?;
        if all.iter().any(|n| n.text("Target") == added.text("Target")) {
            let name = opts::networks::parse_attachment(arg)?.target;
            return Err(Exit::failure(format!(
                "service is already attached to network {name}"
            )));
        }
        all.push(added);
    }
    all.sort_by(|a, b| a.text("Target").cmp(b.text("Target")));
    spec.remove("Networks");
    spec.at_mut("TaskTemplate")
        .set("Networks", Value::List(all));
    Ok(())
}

/// Updates the published ports. An existing port is not added again, even if the same command
/// removes it.
fn update_ports(flags: &Flags, spec: &mut Value) -> CliResult {
    if !is_changed(flags, "publish") {
        return Ok(());
    }
    let parse = |args: &[String]| {
        let mut ports = Vec::new();
        for arg in args {
            ports.extend(
                opts::service::parse_publish(arg)?
                    .into_iter()
                    .map(Value::from),
            );
        }
        Ok::<_, String>(ports)
    };
    let (to_remove, added) = (
        parse(removed(flags, "publish"))?,
        parse(added(flags, "publish"))?,
    );
    // A target port can be published once per protocol and mode.
    let target_key = |port: &Value| {
        let or = |field: &str, default: &str| match port.text(field) {
            "" => default.to_owned(),
            text => text.to_owned(),
        };
        let (protocol, mode) = (or("Protocol", "tcp"), or("PublishMode", "ingress"));
        format!("{}/{protocol}/{mode}", port.int("TargetPort"))
    };
    let key = |port: &Value| format!("{}:{}", port.int("PublishedPort"), target_key(port));
    edit(spec.at_mut("EndpointSpec").at_mut("Ports"), |items| {
        let before: Vec<String> = items.iter().map(key).collect();
        items.retain(|port| {
            !to_remove
                .iter()
                .any(|to_remove| target_key(to_remove) == target_key(port))
        });
        let added = added.into_iter();
        items.extend(added.filter(|port| !before.contains(&key(port))));
        items.sort_by_key(key);
    });
    Ok(())
}
