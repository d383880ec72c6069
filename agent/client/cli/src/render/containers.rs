//! The table of containers.

use skep_console::format::{Listing, Row, ellipsis, join_host_port, short_id};
use skep_console::time::Timestamp;
use skep_console::units;
use skep_templates::json::Value;
use skep_types::container::{ContainerSummary, MountPoint, Port};

pub(crate) const LISTING: Listing = Listing {
    row_type: "formatter.ContainerContext",
    columns: "{{.ID}}\\t{{.Image}}\\t{{.Command}}\\t{{.RunningFor}}\\t{{.Status}}\\t{{.Ports}}\\t{{.Names}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "CONTAINER ID"),
        ("Names", "NAMES"),
        ("Image", "IMAGE"),
        ("Command", "COMMAND"),
        ("CreatedAt", "CREATED AT"),
        ("RunningFor", "CREATED"),
        ("Ports", "PORTS"),
        ("State", "STATE"),
        ("Status", "STATUS"),
        ("Size", "SIZE"),
        ("Labels", "LABELS"),
        ("Mounts", "MOUNTS"),
        ("LocalVolumes", "LOCAL VOLUMES"),
        ("Networks", "NETWORKS"),
        ("Platform", "PLATFORM"),
    ],
};

/// Returns a container's row for the listing.
pub(crate) fn summary_row(c: &ContainerSummary, truncate: bool) -> Value {
    let created = Timestamp {
        seconds: c.created,
        nanoseconds: 0,
    };
    let command = if truncate {
        ellipsis(&c.command, 20)
    } else {
        c.command.clone()
    };
    let local = c.mounts.iter().filter(|m| m.driver == "local").count();
    let networks = c.network_settings.networks.keys();
    let networks: Vec<&str> = networks.map(String::as_str).collect();
    let mut size = units::short_size(c.size_rw as f64);
    if let Some(total @ 1..) = c.size_root_fs {
        size += &format!(" (virtual {})", units::short_size(total as f64));
    }
    Row::new()
        .id(&c.id, truncate)
        .with("Names", names(c, truncate))
        .with("Image", image(c, truncate))
        .with(
            "Command",
            format!(
                "\"{}\"",
                command.escape_debug().to_string().replace("\\'", "'")
            ),
        )
        .with("CreatedAt", created.format_go_local())
        .with(
            "RunningFor",
            format!("{} ago", units::human_duration(created.age_seconds())),
        )
        .with("Ports", display_ports(&c.ports))
        .with("State", c.state.as_str())
        .with("Status", c.status.as_str())
        .with("Size", size)
        .with("Mounts", mounts(c, truncate))
        .with("LocalVolumes", local.to_string())
        .with("Networks", networks.join(","))
        .with("Platform", Value::Null)
        .with_labels(&c.labels)
        .build()
}

fn mounts(c: &ContainerSummary, truncate: bool) -> String {
    let label = |m: &MountPoint| {
        let name = match m.name.as_str() {
            "" => m.source.as_str(),
            name => name,
        };
        if truncate {
            ellipsis(name, 15)
        } else {
            name.to_owned()
        }
    };
    c.mounts.iter().map(label).collect::<Vec<_>>().join(",")
}

fn names(c: &ContainerSummary, truncate: bool) -> String {
    let names = c.names.iter().map(|n| n.trim_start_matches('/'));
    if truncate {
        // Skip legacy link names, which have the form `container/alias`.
        return names
            .into_iter()
            .find(|n| !n.contains('/'))
            .unwrap_or("")
            .to_owned();
    }
    names.collect::<Vec<_>>().join(",")
}

/// Returns the image name. When truncating, shortens an ID and drops a digest.
fn image(c: &ContainerSummary, truncate: bool) -> String {
    let name = &c.image;
    if name.is_empty() {
        return "<no image>".to_owned();
    }
    if !truncate {
        return name.to_owned();
    }
    if short_id(&c.image_id) == short_id(name) {
        return short_id(name);
    }
    crate::opts::reference::without_digest(name)
}

/// Formats the PORTS column, merging consecutive ports into ranges.
fn display_ports(ports: &[Port]) -> String {
    let mut ports: Vec<(i64, &str, i64, &str)> = ports
        .iter()
        .map(|p| {
            (
                p.private_port.into(),
                p.ip.as_deref().unwrap_or(""),
                p.public_port.unwrap_or(0).into(),
                p.protocol.as_str(),
            )
        })
        .collect();
    ports.sort_unstable();
    let mut formatted = Vec::new();
    let mut remapped = Vec::new();
    // Ranges of consecutive ports per address and protocol, in order of appearance.
    let mut runs: Vec<(&str, &str, i64, i64)> = Vec::new();
    for (private, ip, public, protocol) in ports {
        if !ip.is_empty() && public != private {
            remapped.push(format!(
                "{}->{private}/{protocol}",
                join_host_port(ip, &public.to_string())
            ));
            continue;
        }
        match runs
            .iter_mut()
            .find(|(i, p, ..)| *i == ip && *p == protocol)
        {
            None => runs.push((ip, protocol, private, private)),
            Some((.., last)) if private == *last + 1 => *last = private,
            Some(run) => {
                formatted.push(format_port_range(*run));
                *run = (ip, protocol, private, private);
            }
        }
    }
    formatted.extend(runs.into_iter().map(format_port_range));
    formatted.extend(remapped);
    formatted.join(", ")
}

fn format_port_range((ip, protocol, first, last): (&str, &str, i64, i64)) -> String {
    let range = if first == last {
        first.to_string()
    } else {
        format!("{first}-{last}")
    };
    if ip.is_empty() {
        format!("{range}/{protocol}")
    } else {
        format!("{}->{range}/{protocol}", join_host_port(ip, &range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn format_ports(json: &str) -> String {
        display_ports(&skep_client::decode::<Vec<Port>>(json).unwrap())
    }

    #[test]
    fn consecutive_ports_are_merged_into_ranges() {
        assert_eq!(
            format_ports(r#"[{"PrivatePort":80,"Type":"tcp"},{"PrivatePort":81,"Type":"tcp"}]"#),
            "80-81/tcp"
        );
        assert_eq!(
            format_ports(
                r#"[{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":8080,"Type":"tcp"},{"IP":"::","PrivatePort":80,"PublicPort":8080,"Type":"tcp"}]"#
            ),
            "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp"
        );
        assert_eq!(
            format_ports(
                r#"[{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":80,"Type":"tcp"},{"IP":"0.0.0.0","PrivatePort":81,"PublicPort":81,"Type":"tcp"},{"PrivatePort":9,"Type":"udp"}]"#
            ),
            "9/udp, 0.0.0.0:80-81->80-81/tcp"
        );
    }

    #[test]
    fn a_row_is_truncated_unless_no_trunc_is_set() {
        let c = skep_client::decode(r#"{"Id":"0123456789abcdef","Names":["/other/link","/me"],"Image":"repo/i:1@sha256:00","ImageID":"sha256:ff","Command":"sh -c 'a very long command'","Created":0,"Labels":{"a":"b"}}"#).unwrap();
        let short = summary_row(&c, true);
        assert_eq!(short.text("ID"), "0123456789ab");
        assert_eq!(short.text("Names"), "me");
        assert_eq!(short.text("Image"), "repo/i:1");
        assert_eq!(short.text("Command"), "\"sh -c 'a very long …\"");
        let long = summary_row(&c, false);
        assert_eq!(long.text("Names"), "other/link,me");
        assert_eq!(long.text("Command"), "\"sh -c 'a very long command'\"");
    }
}
