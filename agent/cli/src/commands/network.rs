//! `network …`: this node's networks and the swarm's.

use serde_json::json;

use super::inspect;
use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::json::Value;
use crate::opts::{pairs, subnets};
use crate::output::exit::{self, CliResult, Exit};
use crate::output::format::{Listing, Row};
use crate::output::time::Timestamp;
use crate::output::units::natural_key;
use crate::term::prompt;

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["network create"],
        "[OPTIONS] NETWORK",
        "Create a network",
        Arity::Exactly(1),
        &["\
. attachable bool Let standalone containers join a swarm network
. config-from string Take the settings from this network
. config-only bool Hold settings for other networks only
d driver string Driver of the network (default bridge)
. ingress bool Make the swarm's routing mesh network
. internal bool Restrict external access to the network
. ipv4 bool Enable IPv4 (the default)
. ipv6 bool Enable IPv6
. label list Label of the network
o opt map Option for the driver
. scope string Scope of the network (local, swarm)
# Addresses
. aux-address map Reserved address that is never allocated (name=address)
. gateway list Gateway of a subnet
. ip-range list Range of a subnet to allocate addresses from
. ipam-driver string IPAM driver (default default)
. ipam-opt map IPAM driver option
. subnet list Subnet in CIDR form"],
        create,
    ),
    Command::new(
        &["network ls", "network list"],
        "[OPTIONS]",
        "List networks",
        Arity::Exactly(0),
        &["\
f filter filter Show only these (driver=…, name=…, scope=…, label=…, type=…)
. format string Format output using a template, table TEMPLATE, or json
. no-trunc bool Do not truncate output
q quiet bool Only display IDs"],
        list,
    ),
    Command::new(
        &["network inspect"],
        "[OPTIONS] NETWORK [NETWORK...]",
        "Display detailed information on networks",
        Arity::AtLeast(1),
        &[
            inspect::FLAGS,
            "v verbose bool Include the services and tasks of all nodes",
        ],
        |inv| inspect::inspect_type(inv, "network"),
    ),
    Command::new(
        &["network rm", "network remove"],
        "[OPTIONS] NETWORK [NETWORK...]",
        "Remove networks",
        Arity::AtLeast(1),
        &["f force bool Do not fail if the network does not exist"],
        remove,
    ),
    Command::new(
        &["network connect"],
        "[OPTIONS] NETWORK CONTAINER",
        "Connect a container to a network",
        Arity::Exactly(2),
        &["\
. alias list Network-scoped alias of the container
. driver-opt list Option for the driver (key=value)
. gw-priority int The highest priority provides the default gateway
. ip string IPv4 address
. ip6 string IPv6 address
. link list Link to another container (name:alias)
. link-local-ip list Link-local address"],
        connect,
    ),
    Command::new(
        &["network disconnect"],
        "[OPTIONS] NETWORK CONTAINER",
        "Disconnect a container from a network",
        Arity::Exactly(2),
        &["f force bool Disconnect even if the container is gone"],
        disconnect,
    ),
    Command::new(
        &["network prune"],
        "[OPTIONS]",
        "Remove unused networks",
        Arity::Exactly(0),
        &[
            ". filter filter Remove only matching networks (until=…, label=…)\nf force bool \
             Do not prompt for confirmation",
        ],
        prune,
    ),
];

const LISTING: Listing = Listing {
    row_type: "network.networkContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.Driver}}\\t{{.Scope}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "NETWORK ID"),
        ("Name", "NAME"),
        ("Driver", "DRIVER"),
        ("Scope", "SCOPE"),
        ("IPv4", "IPV4"),
        ("IPv6", "IPV6"),
        ("Internal", "INTERNAL"),
        ("Labels", "LABELS"),
        ("CreatedAt", "CREATED AT"),
    ],
};

fn create(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let config = subnets::ipam_configs(
        flags.list("subnet"),
        flags.list("ip-range"),
        flags.list("gateway"),
        &pairs::to_map(flags.list("aux-address")),
    )?;
    let mut body = json!({
        "Name": inv.operands[0],
        "Driver": flags.get("driver").unwrap_or("bridge"),
        "Scope": flags.str("scope"),
        "Internal": flags.bool("internal"),
        "Attachable": flags.bool("attachable"),
        "Ingress": flags.bool("ingress"),
        "ConfigOnly": flags.bool("config-only"),
        "ConfigFrom": null,
        "IPAM": {
            "Driver": flags.get("ipam-driver").unwrap_or("default"),
            "Options": pairs::to_map(flags.list("ipam-opt")),
            "Config": config,
        },
        "Options": pairs::to_map(flags.list("opt")),
        "Labels": pairs::to_map(flags.list("label")),
    });
    for (flag, field) in [("ipv4", "EnableIPv4"), ("ipv6", "EnableIPv6")] {
        if flags.changed(flag) {
            body[field] = flags.bool(flag).into();
        }
    }
    if flags.changed("config-from") {
        body["ConfigFrom"] = json!({ "Network": flags.str("config-from") });
    }
    let response = inv.client.post("/networks/create", Some(body))?;
    if !response.text("Warning").is_empty() {
        exit::warn(&format!("WARNING: {}", response.text("Warning")));
    }
    exit::print_line(response.text("Id"))
}

fn list(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let query = Query::new().filters(&Filters::parse(flags.list("filter"))?);
    let networks = inv.client.get(&query.append_to("/networks"))?;
    let truncate = !flags.bool("no-trunc");
    let mut rows: Vec<Value> = networks
        .elements()
        .iter()
        .map(|n| {
            let id = n.text("Id");
            let created = Timestamp::parse(n.text("Created"));
            Row::new()
                .id(id, truncate)
                .with("Name", n.text("Name"))
                .with("Driver", n.text("Driver"))
                .with("Scope", n.text("Scope"))
                .with("IPv4", n.bool("EnableIPv4").to_string())
                .with("IPv6", n.bool("EnableIPv6").to_string())
                .with("Internal", n.bool("Internal").to_string())
                .with(
                    "CreatedAt",
                    created.map(Timestamp::format_go_utc).unwrap_or_default(),
                )
                .labels(n.at("Labels"))
                .build()
        })
        .collect();
    rows.sort_by_cached_key(|row| natural_key(row.text("Name")));
    LISTING.print(
        &LISTING.resolve_format(flags.str("format"), flags.bool("quiet")),
        &rows,
    )
}

fn remove(inv: &Invocation) -> CliResult {
    const INGRESS: &str = "WARNING! Before removing the routing-mesh network, make sure all the nodes in your swarm run the same docker engine version. Otherwise, removal may not be effective and functionality of newly create ingress networks will be impaired.\nAre you sure you want to continue?";
    let mut failed = false;
    for name in &inv.operands {
        let path = format!("/networks/{}", percent_encode(name));
        if inv
            .client
            .get(&path)
            .is_ok_and(|network| network.bool("Ingress"))
            && prompt::confirm(false, INGRESS).is_err()
        {
            continue;
        }
        match inv.client.delete(&path) {
            Ok(_) => exit::print_line(name)?,
            Err(error) if error.is_not_found() && inv.flags.bool("force") => {}
            Err(error) => {
                exit::warn(&error.to_string());
                failed = true;
            }
        }
    }
    if failed {
        Err(Exit::failure("exit status 1"))
    } else {
        Ok(())
    }
}

fn connect(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let mut options = serde_json::Map::new();
    for option in flags.list("driver-opt") {
        let Some((key, value)) = option
            .split_once('=')
            .filter(|(key, _)| !key.trim().is_empty())
        else {
            return Err(Exit::failure(
                "invalid key/value pair format in driver options",
            ));
        };
        options.insert(key.trim().to_owned(), value.trim().into());
    }
    let body = json!({
        "Container": inv.operands[1],
        "EndpointConfig": {
            "IPAMConfig": {
                "IPv4Address": flags.str("ip"),
                "IPv6Address": flags.str("ip6"),
                "LinkLocalIPs": flags.list("link-local-ip"),
            },
            "Links": flags.list("link"),
            "Aliases": flags.list("alias"),
            "DriverOpts": options,
            "GwPriority": flags.int("gw-priority").unwrap_or(0),
        },
    });
    inv.client.post(
        &format!("/networks/{}/connect", percent_encode(&inv.operands[0])),
        Some(body),
    )?;
    Ok(())
}

fn disconnect(inv: &Invocation) -> CliResult {
    let body = json!({ "Container": inv.operands[1], "Force": inv.flags.bool("force") });
    inv.client.post(
        &format!("/networks/{}/disconnect", percent_encode(&inv.operands[0])),
        Some(body),
    )?;
    Ok(())
}

fn prune(inv: &Invocation) -> CliResult {
    const WARNING: &str = "WARNING! This will remove all custom networks not used by at least one container.\nAre you sure you want to continue?";
    prompt::confirm(inv.flags.bool("force"), WARNING)?;
    let text = prune_unused(inv, &Filters::parse(inv.flags.list("filter"))?)?;
    if text.is_empty() {
        Ok(())
    } else {
        exit::print_line(&text)
    }
}

/// Removes unused networks and returns the report text.
pub(super) fn prune_unused(inv: &Invocation, filters: &Filters) -> CliResult<String> {
    let response = inv.client.post(
        &Query::new().filters(filters).append_to("/networks/prune"),
        None,
    )?;
    let deleted = response.strings("NetworksDeleted");
    Ok(if deleted.is_empty() {
        String::new()
    } else {
        format!("Deleted Networks:\n{}\n", deleted.join("\n"))
    })
}
