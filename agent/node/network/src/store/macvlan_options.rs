//! Parses and validates the options of a `macvlan` network: its parent link and its mode.

use rtnetlink::packet_route::link::MacVlanMode;
use skep_base::error::{Error, Result};
use skep_model::{Network as NetworkRecord, NetworkSpec};

/// Docker's name of the driver.
pub(crate) const DRIVER: &str = "macvlan";
/// The driver options for the parent link and the macvlan mode.
const PARENT_OPTION: &str = "parent";
const MODE_OPTION: &str = "macvlan_mode";
/// VLAN identifiers that may be used (IEEE 802.1Q).
const VLAN_IDS: std::ops::RangeInclusive<u16> = 1..=4094;

/// The parent link and mode of a macvlan network.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Parent {
    pub(crate) network: String,
    pub(crate) link: String,
    pub(crate) mode: MacVlanMode,
}

/// The kind of link to create for a missing parent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ParentKind {
    /// A dummy link, used when no parent is given. Containers reach only each other.
    Dummy,
    /// A VLAN on another link.
    Vlan { base: String, id: u16 },
}

/// Returns the network's parent, or `None` if it is not a macvlan network.
pub(crate) fn parent(record: &NetworkRecord) -> Option<Parent> {
    let spec = &record.spec;
    if spec.driver != DRIVER {
        return None;
    }
    let id = record.id.as_str();
    let dummy_name = || format!("dm-{}", id.get(..12).unwrap_or(id));
    Some(Parent {
        network: id.to_owned(),
        link: parent_option(spec).map_or_else(dummy_name, str::to_owned),
        mode: parse_mode(spec).unwrap_or(MacVlanMode::Bridge),
    })
}

fn parent_option(spec: &NetworkSpec) -> Option<&str> {
    let parent = spec.options.get(PARENT_OPTION).map(String::as_str);
    parent.filter(|parent| !parent.is_empty())
}

/// Returns whether this is a macvlan network without a parent, whose containers reach only each
/// other.
pub(crate) fn is_parentless(spec: &NetworkSpec) -> bool {
    spec.driver == DRIVER && parent_option(spec).is_none()
}

/// Parses the `macvlan_mode` option. Returns `None` if it is invalid.
fn parse_mode(spec: &NetworkSpec) -> Option<MacVlanMode> {
    match spec.options.get(MODE_OPTION).map_or("", String::as_str) {
        "" | "bridge" => Some(MacVlanMode::Bridge),
        "private" => Some(MacVlanMode::Private),
        "vepa" => Some(MacVlanMode::Vepa),
        "passthru" => Some(MacVlanMode::Passthrough),
        _ => None,
    }
}

/// Applies Docker's checks to a new macvlan network, including conflicts with `others`.
pub(crate) fn check<'a>(
    spec: &NetworkSpec,
    others: impl Iterator<Item = &'a NetworkRecord>,
) -> Result<()> {
    if spec.driver != DRIVER {
        return Ok(());
    }
    check_wired(spec)?;
    let Some(mode) = parse_mode(spec) else {
        let requested = spec.options.get(MODE_OPTION).map_or("", String::as_str);
        return Err(Error::invalid(format!(
            "requested macvlan mode '{requested}' is not valid, 'bridge' mode is the macvlan driver default"
        )));
    };
    let Some(link) = parent_option(spec) else {
        return Ok(());
    };
    if link == "lo" {
        return Err(Error::invalid(
            "loopback interface is not a valid macvlan parent link",
        ));
    }
    let is_exclusive = |mode: &MacVlanMode| *mode == MacVlanMode::Passthrough;
    for other in others
        .filter_map(parent)
        .filter(|candidate| candidate.link == link)
    {
        let id = &other.network;
        if is_exclusive(&mode) {
            return Err(Error::conflict(format!(
                "cannot use mode passthru, macvlan network {id} is already using parent interface {link}"
            )));
        }
        if is_exclusive(&other.mode) {
            return Err(Error::conflict(format!(
                "macvlan network {id} is already using parent interface {link} in mode passthru"
            )));
        }
    }
    Ok(())
}

/// Rejects a wireless parent, because an access point drops frames from any MAC address but its
/// station's. Passthru mode is allowed, since it uses that address.
pub(crate) fn check_wired(spec: &NetworkSpec) -> Result<()> {
    let Some(link) =
        parent_option(spec).filter(|_| parse_mode(spec) != Some(MacVlanMode::Passthrough))
    else {
        return Ok(());
    };
    let base = link.rsplit_once('.').map_or(link, |(base, _)| base);
    if skep_base::wifi::is_wireless(link) || skep_base::wifi::is_wireless(base) {
        return Err(Error::invalid(format!(
            "macvlan does not work on the wireless interface {link}, as access points drop other MAC addresses: use a wired parent, published ports or the network host"
        )));
    }
    Ok(())
}

impl Parent {
    /// Returns whether the container uses the parent link's own MAC address.
    pub(crate) fn shares_mac(&self) -> bool {
        self.mode == MacVlanMode::Passthrough
    }

    /// Returns the kind of link to create if the parent is missing.
    pub(crate) fn kind(&self) -> Result<ParentKind> {
        let link = &self.link;
        if *link == format!("dm-{}", self.network.get(..12).unwrap_or(&self.network)) {
            return Ok(ParentKind::Dummy);
        }
        let Some((base, id)) = link.rsplit_once('.') else {
            return Err(Error::invalid(format!(
                "the requested parent interface {link} was not found on this node, and is no VLAN of one, as eth0.10 is"
            )));
        };
        let number: u32 = id.parse().map_err(|_| {
            Error::invalid(format!(
                "unable to parse a valid vlan id from: {id} (ex. eth0.10 for vlan 10)"
            ))
        })?;
        let vlan = u16::try_from(number)
            .ok()
            .filter(|id| VLAN_IDS.contains(id));
        let id = vlan.ok_or_else(|| {
            Error::invalid(format!(
                "vlan id must be between 1-4094, received: {number}"
            ))
        })?;
        Ok(ParentKind::Vlan {
            base: base.to_owned(),
            id,
        })
    }
}
