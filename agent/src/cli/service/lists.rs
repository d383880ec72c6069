//! Applies the `-add` and `-rm` flags of `service update` to a service's lists.
//!
//! The lists differ in whether duplicates are kept, and in whether an item that is both added and
//! removed remains. Each follows Docker's client, so that a later update from either client finds
//! no spurious change.

use super::super::command::Invocation;
use super::super::convert::{self, pairs, resources};
use super::super::exit::{Exit, Outcome};
use super::super::flags::Flags;
use super::super::json::Value;
use super::create::{network, swarm_host};
use super::spec::{any, file_references, network_id};

/// The special capability name that clears a list.
const NO_CAPABILITIES: &str = "RESET";
const ALL_CAPABILITIES: &str = "ALL";

/// Applies the flags to all lists of a spec.
pub(super) fn change(inv: &Invocation, spec: &mut Value) -> Outcome {
    let flags = &inv.flags;
    change_map(flags, "label", spec.at_mut("Labels"));
    let container = spec.at_mut("TaskTemplate.ContainerSpec");
    for (flag, field) in [("container-label", "Labels"), ("sysctl", "Sysctls")] {
        if has(flags, flag) {
            change_map(flags, flag, container.at_mut(field));
        }
    }
    environment(flags, container)?;
    texts(flags, container);
    mounts(flags, container)?;
    ulimits(flags, container)?;
    hosts(flags, container)?;
    files(inv, container)?;
    credentials(inv, container)?;
    capabilities(flags, container);
    let task = spec.at_mut("TaskTemplate");
    placement(flags, task)?;
    generic_resources(flags, task)?;
    networks(inv, spec)?;
    ports(flags, spec)
}

/// Returns true if `FLAG-add` or `FLAG-rm` was given.
fn has(flags: &Flags, flag: &str) -> bool {
    any(flags, &[&format!("{flag}-add"), &format!("{flag}-rm")])
}

fn added<'a>(flags: &'a Flags, flag: &str) -> &'a [String] {
    flags.list(&format!("{flag}-add"))
}

fn removed<'a>(flags: &'a Flags, flag: &str) -> &'a [String] {
    flags.list(&format!("{flag}-rm"))
}

/// Parses the values of `FLAG-add` into JSON objects.
fn documents(
    flags: &Flags,
    flag: &str,
    read: fn(&str) -> Result<serde_json::Value, String>,
) -> Result<Vec<Value>, String> {
    let words = added(flags, flag).iter();
    words.map(|word| read(word).map(Value::from)).collect()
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
fn put(items: &mut Vec<Value>, added: Vec<Value>, key: impl Fn(&Value) -> String) {
    for item in added {
        match items.iter_mut().find(|old| key(old) == key(&item)) {
            Some(old) => *old = item,
            None => items.push(item),
        }
    }
}

fn change_map(flags: &Flags, flag: &str, map: &mut Value) {
    for word in removed(flags, flag) {
        map.remove(word.split('=').next().unwrap_or_default());
    }
    for (key, value) in pairs::map(added(flags, flag)) {
        map.set(&key, value);
    }
}

fn environment(flags: &Flags, container: &mut Value) -> Outcome {
    if !has(flags, "env") {
        return Ok(());
    }
    let name = |item: &Value| item.str().split('=').next().unwrap_or("").to_owned();
    let added = pairs::environment(&[], added(flags, "env"))?;
    edit(container.at_mut("Env"), |items| {
        items.retain(|item| !removed(flags, "env").contains(&name(item)));
        put(items, added.into_iter().map(Value::from).collect(), name);
    });
    Ok(())
}

/// Updates the groups and the DNS settings.
fn texts(flags: &Flags, container: &mut Value) {
    if has(flags, "group") {
        change_texts(flags, "group", container.at_mut("Groups"), false);
    }
    let resolver = [
        ("dns", "Nameservers"),
        ("dns-search", "Search"),
        ("dns-option", "Options"),
    ];
    if resolver.iter().any(|(flag, _)| has(flags, flag)) {
        for (flag, field) in resolver {
            let list = container.at_mut("DNSConfig").at_mut(field);
            change_texts(flags, flag, list, true);
        }
    }
}

/// Updates and sorts a list of strings. Removal wins over addition. `is_set` drops duplicates.
fn change_texts(flags: &Flags, flag: &str, list: &mut Value, is_set: bool) {
    edit(list, |items| {
        items.extend(
            added(flags, flag)
                .iter()
                .map(|word| Value::from(word.as_str())),
        );
        items.retain(|item| !removed(flags, flag).iter().any(|word| word == item.str()));
        items.sort_by(|one, other| one.str().cmp(other.str()));
        if is_set {
            items.dedup();
        }
    });
}

fn mounts(flags: &Flags, container: &mut Value) -> Outcome {
    if !has(flags, "mount") {
        return Ok(());
    }
    let target = |mount: &Value| mount.text("Target").to_owned();
    let added = documents(flags, "mount", convert::mount::mount)?;
    let mut targets: Vec<String> = added.iter().map(target).collect();
    targets.sort_unstable();
    if targets.windows(2).any(|pair| pair[0] == pair[1]) {
        return Err(Exit::failure("duplicate mount target"));
    }
    edit(container.at_mut("Mounts"), |items| {
        put(items, added, target);
        items.retain(|mount| !removed(flags, "mount").contains(&target(mount)));
        items.sort_by_key(|mount| (mount.text("Source").to_owned(), target(mount)));
    });
    Ok(())
}

fn ulimits(flags: &Flags, container: &mut Value) -> Outcome {
    if !has(flags, "ulimit") {
        return Ok(());
    }
    let name = |limit: &Value| limit.text("Name").to_owned();
    let added = documents(flags, "ulimit", resources::ulimit)?;
    edit(container.at_mut("Ulimits"), |items| {
        let gone = removed(flags, "ulimit").iter();
        let gone: Vec<&str> = gone.filter_map(|word| word.split('=').next()).collect();
        items.retain(|limit| !gone.contains(&limit.text("Name")));
        put(items, added, name);
        items.sort_by_key(name);
    });
    Ok(())
}

/// Updates the /etc/hosts lines, each an address and its names. `--host-rm NAME` or `NAME:IP`
/// removes one name from a line.
fn hosts(flags: &Flags, container: &mut Value) -> Outcome {
    if !has(flags, "host") {
        return Ok(());
    }
    let added = added(flags, "host").iter().map(|word| swarm_host(word));
    let added = added.collect::<Result<Vec<String>, _>>()?;
    edit(container.at_mut("Hosts"), |items| {
        let before = items.iter().filter_map(|line| {
            let mut words = line.str().split_whitespace();
            let address = words.next()?;
            let is_gone = |name: &&str| {
                removed(flags, "host")
                    .iter()
                    .any(|word| match word.split_once([':', '=']) {
                        Some((of, ip)) => of == *name && ip == address,
                        None => word == name,
                    })
            };
            let names: Vec<&str> = words.filter(|name| !is_gone(name)).collect();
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
fn files(inv: &Invocation, container: &mut Value) -> Outcome {
    let flags = &inv.flags;
    for (kind, field, title) in [
        ("secret", "Secrets", "SecretName"),
        ("config", "Configs", "ConfigName"),
    ] {
        if has(flags, kind) {
            let added = file_references(inv, kind, added(flags, kind))?;
            edit(container.at_mut(field), |items| {
                let is_gone = |item: &Value| {
                    let mut gone = removed(flags, kind).iter();
                    gone.any(|name| name == item.text(title))
                };
                items.retain(|item| !is_gone(item));
                items.extend(added);
            });
        }
    }
    Ok(())
}

/// Keeps the config that serves as the credential spec in `Configs`, as a `Runtime` entry without a
/// file. Removes that entry when it is no longer used.
pub(super) fn credentials(inv: &Invocation, container: &mut Value) -> Outcome {
    const SPEC: &str = "Privileges.CredentialSpec";
    let config = container.at(SPEC).text("Config").to_owned();
    let is_used = |of: &Value| [of.text("ConfigID"), of.text("ConfigName")].contains(&&*config);
    if container
        .list("Configs")
        .iter()
        .any(|of| !of.at("Runtime").is_null())
    {
        edit(container.at_mut("Configs"), |items| {
            items.retain(|of| of.at("Runtime").is_null() || is_used(of));
        });
    }
    // If this command set the credential spec, resolve the config's name to its ID.
    if config.is_empty() || !inv.flags.changed("credential-spec") {
        return Ok(());
    }
    for mut found in file_references(inv, "config", std::slice::from_ref(&config))? {
        let id = found.text("ConfigID").to_owned();
        container.at_mut(SPEC).set("Config", id);
        found.remove("File");
        found.set("Runtime", Value::Map(Vec::new()));
        edit(container.at_mut("Configs"), |items| {
            if !items.contains(&found) {
                items.push(found);
            }
        });
    }
    Ok(())
}

/// Updates the capabilities. Adding a dropped capability, or dropping an added one, only removes it
/// from the other list. One that is both added and dropped is added.
fn capabilities(flags: &Flags, container: &mut Value) {
    if !any(flags, &["cap-add", "cap-drop"]) {
        return;
    }
    let read = |flag: &str| {
        let words = flags.list(flag).iter();
        let mut all: Vec<String> = words
            .map(|word| convert::service::capability(word))
            .collect();
        all.sort();
        all.dedup();
        all
    };
    let before = |container: &Value, field: &str, words: &[String]| {
        let is_reset = words.iter().any(|word| word == NO_CAPABILITIES);
        let kept = container.strings(field).into_iter().filter(|_| !is_reset);
        kept.map(str::to_owned).collect::<Vec<_>>()
    };
    let (add, drop) = (read("cap-add"), read("cap-drop"));
    let mut given = before(container, "CapabilityAdd", &add);
    let mut taken = before(container, "CapabilityDrop", &drop);
    let switch = |word: &String, from: &mut Vec<String>, to: &mut Vec<String>| match from
        .iter()
        .position(|one| one == word)
    {
        Some(at) => {
            from.remove(at);
        }
        None if !to.contains(word) => to.push(word.clone()),
        None => {}
    };
    let is_one = |word: &&String| *word != NO_CAPABILITIES;
    for word in drop
        .iter()
        .filter(is_one)
        .filter(|word| !add.contains(word))
    {
        switch(word, &mut given, &mut taken);
    }
    for word in add.iter().filter(is_one) {
        switch(word, &mut taken, &mut given);
    }
    for (field, mut all) in [("CapabilityAdd", given), ("CapabilityDrop", taken)] {
        all.sort();
        if all.iter().any(|word| word == ALL_CAPABILITIES) {
            all = vec![ALL_CAPABILITIES.to_owned()];
        }
        edit(container.at_mut(field), |items| {
            *items = all.into_iter().map(Value::from).collect();
        });
    }
}

fn placement(flags: &Flags, task: &mut Value) -> Outcome {
    if has(flags, "constraint") {
        let list = task.at_mut("Placement").at_mut("Constraints");
        change_texts(flags, "constraint", list, false);
    }
    if has(flags, "placement-pref") {
        let read = |words: &[String]| {
            let words = words.iter();
            let read = words.map(|word| convert::service::preference(word).map(Value::from));
            read.collect::<Result<Vec<_>, _>>()
        };
        let gone = read(removed(flags, "placement-pref"))?;
        let added = read(added(flags, "placement-pref"))?;
        edit(task.at_mut("Placement").at_mut("Preferences"), |items| {
            items.retain(|item| !gone.contains(item));
            items.extend(added);
        });
    }
    Ok(())
}

fn generic_resources(flags: &Flags, task: &mut Value) -> Outcome {
    if !has(flags, "generic-resource") {
        return Ok(());
    }
    let kind = |v: &Value| v.text("DiscreteResourceSpec.Kind").to_owned();
    let added = documents(
        flags,
        "generic-resource",
        convert::service::generic_resource,
    )?;
    let mut missing = None;
    let list = task
        .at_mut("Resources.Reservations")
        .at_mut("GenericResources");
    edit(list, |items| {
        put(items, added, kind);
        for gone in removed(flags, "generic-resource") {
            match items.iter().position(|item| kind(item) == *gone) {
                Some(at) => {
                    items.remove(at);
                }
                None => missing = missing.or(Some(gone)),
            }
        }
    });
    match missing {
        Some(gone) => Err(Exit::failure(format!(
            "could not find generic-resource `{gone}` to remove it"
        ))),
        None => Ok(()),
    }
}

fn networks(inv: &Invocation, spec: &mut Value) -> Outcome {
    let flags = &inv.flags;
    if !has(flags, "network") {
        return Ok(());
    }
    let mut gone = Vec::new();
    for name in removed(flags, "network") {
        gone.push(network_id(inv, name)?);
    }
    // Older daemons kept the networks at the top level of the spec.
    let before = match spec.list("TaskTemplate.Networks") {
        [] => spec.list("Networks").to_vec(),
        networks => networks.to_vec(),
    };
    let mut all: Vec<Value> = before
        .into_iter()
        .filter(|n| !gone.iter().any(|g| g == n.text("Target")))
        .collect();
    for word in added(flags, "network") {
        let added = network(inv, word)?;
        if all.iter().any(|n| n.text("Target") == added.text("Target")) {
            let name = convert::networks::attachment(word)?.target;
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
fn ports(flags: &Flags, spec: &mut Value) -> Outcome {
    if !has(flags, "publish") {
        return Ok(());
    }
    let read = |words: &[String]| {
        let mut ports = Vec::new();
        for word in words {
            ports.extend(
                convert::service::publish(word)?
                    .into_iter()
                    .map(Value::from),
            );
        }
        Ok::<_, String>(ports)
    };
    let (gone, added) = (
        read(removed(flags, "publish"))?,
        read(added(flags, "publish"))?,
    );
    // A target port can be published once per protocol and mode.
    let inside = |port: &Value| {
        let or = |field: &str, default: &str| match port.text(field) {
            "" => default.to_owned(),
            text => text.to_owned(),
        };
        let (protocol, mode) = (or("Protocol", "tcp"), or("PublishMode", "ingress"));
        format!("{}/{protocol}/{mode}", port.int("TargetPort"))
    };
    let key = |port: &Value| format!("{}:{}", port.int("PublishedPort"), inside(port));
    edit(spec.at_mut("EndpointSpec").at_mut("Ports"), |items| {
        let before: Vec<String> = items.iter().map(key).collect();
        items.retain(|port| !gone.iter().any(|gone| inside(gone) == inside(port)));
        let added = added.into_iter();
        items.extend(added.filter(|port| !before.contains(&key(port))));
        items.sort_by_key(key);
    });
    Ok(())
}
