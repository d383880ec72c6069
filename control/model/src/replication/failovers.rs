//! The record of a group's failovers, and of the writes that each has left behind.

use super::lag_text;
use crate::*;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The failovers that one group remembers.
const FAILOVERS_MAX: usize = 8;

/// A change of the primary without a last round, whether the leader or the owner has ordered it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Failover {
    /// It has the form of a restore point's name.
    pub name: String,
    pub time: WallTime,
    pub volumes: BTreeSet<String>,
    pub from: NodeId,
    pub from_name: String,
    pub to_name: String,
    /// The new primary has every write up to this instant. It is never if that is unknown.
    pub continues_from: WallTime,
    /// How long after that instant the old primary was found to have failed, in milliseconds.
    pub gap_ms: Option<u64>,
    pub later_writes: LaterWrites,
    /// The owner has accepted the loss.
    pub is_dismissed: bool,
}

/// What has become of the writes that a failover's new primary lacks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum LaterWrites {
    /// The old primary had stopped its tasks and sent everything.
    Sent,
    /// The old primary's node had lost its files.
    Lost,
    /// That node has returned and keeps none, because it had none or the owner has removed them.
    Cleared,
    #[default]
    #[serde(other)]
    LeftBehind,
}

impl Failover {
    /// Returns true while the owner must be told of it.
    pub fn is_open(&self) -> bool {
        let has_loss = matches!(
            self.later_writes,
            LaterWrites::LeftBehind | LaterWrites::Lost
        );
        has_loss && !self.is_dismissed
    }

    pub fn summary(&self) -> String {
        let volumes = short_list(self.volumes.iter().cloned());
        let old = &self.from_name;
        let instant = if self.continues_from.is_never() {
            "an unknown time".to_owned()
        } else {
            format!("{:.19}Z", self.continues_from.to_string())
        };
        let writes = match self.gap_ms {
            Some(gap_ms) => format!("the writes of the {} after that", lag_text(gap_ms)),
            None => "the writes after that".to_owned(),
        };
        let fate = match self.later_writes {
            LaterWrites::Sent => "no write was lost".to_owned(),
            LaterWrites::Lost => format!("{writes} were lost with the files on {old}"),
            LaterWrites::Cleared => format!("{old} has returned, and keeps no later writes"),
            LaterWrites::LeftBehind => format!("{writes} were left on {old}"),
        };
        format!(
            "the data of {volumes} has failed over to {}, and continues from {instant}; {fate}",
            self.to_name
        )
    }

    pub fn remedy(&self) -> String {
        let volume = self.volumes.first().map_or("VOLUME", String::as_str);
        let mut steps = Vec::new();
        if self.later_writes == LaterWrites::LeftBehind {
            steps.push(format!(
                "once {} is back, it keeps those writes as a volume, and `skep status` prints the \
                 command that saves it",
                self.from_name
            ));
        }
        if self.is_open() {
            steps.push(format!(
                "to accept the data as it is, run `skep volume dismiss {volume}`"
            ));
        }
        steps.join("; ")
    }
}

/// A group's latest failovers, the oldest first. Raft holds it under the name of its first volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FailoverLog {
    pub failovers: Vec<Failover>,
}

impl FailoverLog {
    pub fn push(&mut self, failover: Failover) {
        if self.failovers.len() >= FAILOVERS_MAX {
            // One that the owner has yet to see is the last to give way.
            let closed = self.failovers.iter().position(|known| !known.is_open());
            self.failovers.remove(closed.unwrap_or(0));
        }
        self.failovers.push(failover);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_drops_the_oldest_failover_that_is_not_open() {
        let mut log = FailoverLog::default();
        for number in 0..FAILOVERS_MAX + 2 {
            log.push(Failover {
                name: number.to_string(),
                is_dismissed: number == 3,
                ..Failover::default()
            });
        }
        let names: String = log.failovers.iter().map(|kept| &*kept.name).collect();
        assert_eq!(names, "12456789");
    }

    #[test]
    fn the_stored_form_stays_readable() {
        let stored = concat!(
            r#"{"failovers":[{"name":"n","time":"2027-01-04T14:11:00.000000000Z","volumes":["data"],"#,
            r#""from":"a","from_name":"board2","to_name":"board1","#,
            r#""continues_from":"2027-01-04T14:08:52.500000000Z","gap_ms":40000,"#,
            r#""later_writes":"LeftBehind","is_dismissed":false}]}"#
        );
        let log: FailoverLog = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&log).unwrap(), stored);
        assert_eq!(
            log.failovers[0].summary(),
            "the data of data has failed over to board1, and continues from 2027-01-04T14:08:52Z; \
             the writes of the 40s after that were left on board2"
        );
    }
}
