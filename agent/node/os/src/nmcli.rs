//! Reads and controls NetworkManager.

use crate::program::{run, run_with_input};
use crate::route_order::FirstRoute;
use skep_uplink::keyfile::{Keyfile, Medium, Setting};
use std::path::PathBuf;

/// How long a profile may take to join its network and get an address, in seconds. NetworkManager
/// itself gives DHCP 45.
pub(crate) const ACTIVATION_SECONDS: u64 = 60;
const STATE_UNMANAGED: u32 = 10;
const STATE_DISCONNECTED: u32 = 30;

pub(crate) struct Connection {
    pub(crate) uuid: String,
    pub(crate) medium: Medium,
    pub(crate) autoconnects: bool,
    /// The interface on which it is up. Empty while it is not.
    pub(crate) device: String,
    pub(crate) file: PathBuf,
}

pub(crate) struct Device {
    pub(crate) name: String,
    pub(crate) medium: Medium,
    /// NetworkManager's number for it.
    state: u32,
    pub(crate) autoconnects: bool,
    /// Its first IPv4 address, or the empty string.
    pub(crate) address: String,
    /// The UUIDs of the profiles that fit it now.
    pub(crate) available: Vec<String>,
}

impl Device {
    /// Returns false for a container's interface.
    pub(crate) fn is_managed(&self) -> bool {
        self.state > STATE_UNMANAGED
    }

    /// Returns false also without a cable, and with a blocked radio.
    pub(crate) fn is_usable(&self) -> bool {
        self.state >= STATE_DISCONNECTED
    }

    pub(crate) fn is_disconnected(&self) -> bool {
        self.state == STATE_DISCONNECTED
    }
}

/// Returns the rows of a list. Only the last of `fields` may have a colon.
fn list<const N: usize>(object: &str, fields: [&str; N]) -> Result<Vec<[String; N]>, String> {
    let text = run(
        "nmcli",
        [
            "--terse",
            "--escape",
            "no",
            "--fields",
            &fields.join(","),
            object,
        ],
    )?;
    let rows = text.lines().filter_map(|line| {
        let values: Vec<_> = line.splitn(N, ':').map(str::to_owned).collect();
        values.try_into().ok()
    });
    Ok(rows.collect())
}

pub(crate) fn connections() -> Result<Vec<Connection>, String> {
    let fields = ["UUID", "TYPE", "AUTOCONNECT", "STATE", "DEVICE", "FILENAME"];
    let rows = list("connection", fields)?.into_iter();
    let connections = rows.filter_map(|[uuid, kind, autoconnect, state, device, file]| {
        Some(Connection {
            uuid,
            medium: Medium::parse(&kind)?,
            autoconnects: autoconnect == "yes",
            device: if state == "activated" {
                device
            } else {
                String::new()
            },
            file: file.into(),
        })
    });
    Ok(connections.collect())
}

pub(crate) fn active_connections() -> Result<Vec<Connection>, String> {
    let mut all = connections()?;
    all.retain(|connection| !connection.device.is_empty());
    Ok(all)
}

/// Returns the interface on which a connection is up.
pub(crate) fn device_of(uuid: &str) -> Result<String, String> {
    let mut active = active_connections()?.into_iter();
    let own = active.find(|connection| connection.uuid == uuid);
    Ok(own.ok_or("the connection did not stay up")?.device)
}

pub(crate) fn devices() -> Result<Vec<Device>, String> {
    let fields = "GENERAL.DEVICE,GENERAL.TYPE,GENERAL.STATE,GENERAL.AUTOCONNECT,IP4.ADDRESS,CONNECTIONS.AVAILABLE-CONNECTIONS";
    let text = run("nmcli", ["--terse", "--fields", fields, "device", "show"])?;
    let devices = text.split("\n\n").filter_map(|lines| {
        // Only the first word of a value is needed, and the rest is its description.
        let values = |field: &'static str| {
            let own = lines.lines().filter(move |line| line.starts_with(field));
            own.filter_map(|line| line.split_once(':')?.1.split([' ', '/']).next())
        };
        Some(Device {
            name: values("GENERAL.DEVICE").next()?.to_owned(),
            medium: Medium::parse(values("GENERAL.TYPE").next()?)?,
            state: values("GENERAL.STATE").next()?.parse().ok()?,
            autoconnects: values("GENERAL.AUTOCONNECT").next() == Some("yes"),
            address: values("IP4.ADDRESS").next().unwrap_or("").to_owned(),
            available: values("CONNECTIONS.").map(str::to_owned).collect(),
        })
    });
    Ok(devices.collect())
}

/// Returns once the connection has its address. Without a `device`, NetworkManager chooses one.
pub(crate) fn activate(uuid: &str, device: Option<&str>) -> Result<(), String> {
    let seconds = ACTIVATION_SECONDS.to_string();
    let mut args = vec!["--wait", &seconds, "connection", "up", "uuid", uuid];
    args.extend(device.into_iter().flat_map(|device| ["ifname", device]));
    let first_route = FirstRoute::find();
    let activated = run("nmcli", args);
    if let Some(route) = first_route.filter(|_| activated.is_ok()) {
        route.restore(uuid);
    }
    activated.map(drop).map_err(|reason| {
        // That is how NetworkManager reports a refusal: it wants another password.
        if reason.contains("Secrets were required") || reason.contains("password for") {
            "the access point refuses its password".to_owned()
        } else {
            reason.replace("Error: ", "")
        }
    })
}

/// Has NetworkManager read its directories again. A connection that is up stays up.
pub(crate) fn reload() -> Result<(), String> {
    run("nmcli", ["connection", "reload"]).map(drop)
}

/// Returns a keyfile as NetworkManager writes it, after it has set one property.
fn modify(text: &str, property: &str, value: &str) -> Result<String, String> {
    let args = [
        "--offline",
        "connection",
        "modify",
        "connection.id",
        "verified",
        property,
        value,
    ];
    run_with_input("nmcli", &args, text)
}

/// Has NetworkManager's own parser judge a keyfile. Returns what that has understood of it.
fn verify(text: &str) -> Result<String, String> {
    match modify(text, "connection.id", "verified") {
        // Versions before 1.40 lack the option, and find the fault only in the trial.
        Err(reason) if reason.contains("offline") => Ok(text.to_owned()),
        result => result.map_err(|reason| reason.replace("Error: ", "")),
    }
}

/// Like [`verify`], and also refuses a line that NetworkManager would pass over in silence. `text`
/// is what the board would store of the owner's file `written`.
pub(crate) fn verify_each_line(text: &str, written: &str) -> Result<(), String> {
    let rewritten = verify(text)?;
    let understood = Keyfile::read(&rewritten)?;
    for Setting { group, key, value } in Keyfile::read(text)?.settings() {
        // NetworkManager gives addresses and routes numbers of its own.
        let is_numbered = ["address", "route", "routes", "addresses", "routing-rule"].contains(
            &key.split(|letter: char| letter.is_ascii_digit())
                .next()
                .unwrap_or(key),
        );
        if value.is_empty() || is_numbered || !understood.value(group, key).is_empty() {
            continue;
        }
        // NetworkManager also leaves a default out. Setting that explicitly changes nothing.
        let property = format!("{}.{key}", group.replace("wifi-security", "wifi-sec"));
        // Every process can read a command line, so it gets no password.
        let may_be_secret = ["wifi-security", "802-1x"].contains(&group) || key == "psk";
        let advice = match modify(text, &property, if may_be_secret { "" } else { value }) {
            Err(reason) if reason.contains("not among") => "correct its name, or remove it",
            Ok(modified) if modified != rewritten && !may_be_secret => {
                "write a list with semicolons, and a switch as true or false"
            }
            _ => continue,
        };
        let line = Keyfile::read(written)?.line_of(group, key);
        // A password that has slipped onto a line of its own may look like a key.
        let key = if may_be_secret { "this line" } else { key };
        return Err(format!(
            "line {line}: NetworkManager would ignore {key} of [{group}]: {advice}"
        ));
    }
    Ok(())
}
