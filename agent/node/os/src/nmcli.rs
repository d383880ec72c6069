//! Reads and controls NetworkManager.

use crate::program::{run, run_with_input};
use skep_control::keyfile::{Keyfile, Medium, Setting};
use std::path::PathBuf;

/// How long a profile may take to join its network and get an address, in seconds. NetworkManager
/// itself gives DHCP 45.
pub(crate) const ACTIVATION_SECONDS: u64 = 60;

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
    pub(crate) state: String,
}

impl Device {
    /// Returns false without a cable, with a blocked radio, and for a container's interface.
    pub(crate) fn is_usable(&self) -> bool {
        !["unmanaged", "unavailable"].contains(&self.state.as_str())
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

pub(crate) fn devices() -> Result<Vec<Device>, String> {
    let rows = list("device", ["DEVICE", "TYPE", "STATE"])?.into_iter();
    let devices = rows.filter_map(|[name, kind, state]| {
        let medium = Medium::parse(&kind)?;
        Some(Device {
            name,
            medium,
            state,
        })
    });
    Ok(devices.collect())
}

pub(crate) fn device_property(device: &str, property: &str) -> Result<String, String> {
    let value = run(
        "nmcli",
        ["--get-values", property, "device", "show", device],
    )?;
    Ok(value.trim().to_owned())
}

/// Returns once the connection has its address.
pub(crate) fn activate(uuid: &str) -> Result<(), String> {
    let seconds = ACTIVATION_SECONDS.to_string();
    let activated = run(
        "nmcli",
        ["--wait", &seconds, "connection", "up", "uuid", uuid],
    );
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
pub(crate) fn verify(text: &str) -> Result<String, String> {
    match modify(text, "connection.id", "verified") {
        // Versions before 1.40 lack the option, and find the fault only in the trial.
        Err(reason) if reason.contains("offline") => Ok(text.to_owned()),
        result => result.map_err(|reason| reason.replace("Error: ", "")),
    }
}

/// Like [`verify`], and also refuses a line that NetworkManager would pass over in silence.
pub(crate) fn verify_each_line(text: &str) -> Result<(), String> {
    let rewritten = verify(text)?;
    let understood = Keyfile::parse(&rewritten)?;
    for Setting { group, key, value } in Keyfile::parse(text)?.settings() {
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
        return Err(format!(
            "NetworkManager would ignore {key} of [{group}]: {advice}"
        ));
    }
    Ok(())
}
