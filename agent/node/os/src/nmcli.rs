//! Reads and controls NetworkManager.

use crate::program::{run, run_with_input};
use skep_control::keyfile::Medium;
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

/// Has NetworkManager's own parser judge a keyfile.
pub(crate) fn verify(text: &str) -> Result<(), String> {
    let args = [
        "--offline",
        "connection",
        "modify",
        "connection.id",
        "verified",
    ];
    match run_with_input("nmcli", &args, text) {
        // Versions before 1.40 lack the option, and find the fault only in the trial.
        Err(reason) if !reason.contains("offline") => Err(reason.replace("Error: ", "")),
        _ => Ok(()),
    }
}
