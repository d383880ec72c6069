//! Keeps the default route on its link when that link gets another profile.
//!
//! NetworkManager gives a link that comes up a higher metric than all of its kind that are up. So a
//! second adapter, such as a camera's, would get the board's traffic after each change.

use crate::program::run;
use crate::{gateway, nmcli};

/// The `route-metric` of a profile that leaves it to NetworkManager.
const AUTOMATIC: &str = "-1";

/// The default route that is in use before a change.
pub(crate) struct FirstRoute {
    device: String,
    metric: u32,
}

fn metric_query(uuid: &str) -> String {
    format!("nmcli -g ipv4.route-metric connection show uuid {uuid}")
}

impl FirstRoute {
    /// Returns `None` if no other link could take its place, or if its profile has chosen the metric.
    pub(crate) fn find() -> Option<Self> {
        let routes = gateway::routes();
        let first = routes.first()?;
        routes.iter().find(|other| other.device != first.device)?;
        let mut active = nmcli::active_connections().ok()?.into_iter();
        let connection = active.find(|own| own.device == first.device)?;
        let chosen = run("sh", ["-c", &metric_query(&connection.uuid)]).ok()?;
        (chosen.trim() == AUTOMATIC).then(|| Self {
            device: first.device.clone(),
            metric: first.metric,
        })
    }

    /// Returns a shell command that gives the link its metric back, if it has the profile `uuid` now.
    /// The timer that undoes a trial runs it too, without the agent.
    pub(crate) fn restore_command(&self, uuid: &str) -> String {
        let Self { device, metric } = self;
        format!(
            "if nmcli -g GENERAL.DEVICES connection show uuid {uuid} | grep -qxF '{device}' \
             && {} | grep -qx -- {AUTOMATIC} \
             && ! ip route show default dev '{device}' | grep -qw 'metric {metric}'; \
             then nmcli device modify '{device}' ipv4.route-metric {metric} ipv6.route-metric {metric}; fi",
            metric_query(uuid)
        )
    }

    pub(crate) fn restore(&self, uuid: &str) {
        if let Err(reason) = run("sh", ["-c", &self.restore_command(uuid)]) {
            log::warn!("{} may have lost the default route: {reason}", self.device);
        }
    }
}
