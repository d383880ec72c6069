//! The names that skep gives to files which it takes out of a volume or a path.
//!
//! Invariant: only this file reads such a name. A node has no other record of it, and may have no leader.

use super::PROJECT_DRIVER;
use crate::ID_LEN;

/// What the name of a restore's replaced files has between their old name and a number.
pub const KEPT_INFIX: &str = ".before-restore-";
/// The same for the writes that a failover has left behind.
pub const DIVERGED: &str = ".diverged-";
/// Part of the name of each volume with files that a release has taken out of a project volume.
pub const SET_ASIDE_INFIX: &str = ".skep-aside.";
/// What a restored volume has between its name and the ID of its node, if another node's volume keeps that name.
pub const OTHER_NODE_INFIX: &str = ".from-";

/// Why files were set aside, with the name of the volume or the path that had them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetAsideBy<'a> {
    /// The name is as [`project_stem`] gives it.
    Release(&'a str),
    Restore(&'a str),
    Failover(&'a str),
    OtherNode(&'a str),
}

impl<'a> SetAsideBy<'a> {
    /// Returns `None` for any name that skep has not given to such files.
    pub fn of(name: &'a str) -> Option<Self> {
        let numbered = |infix| {
            let (origin, number) = name.rsplit_once(infix)?;
            number.parse::<u64>().ok().map(|_| origin)
        };
        let of_node = name
            .rsplit_once(OTHER_NODE_INFIX)
            .filter(|(_, node)| node.len() == ID_LEN);
        numbered(DIVERGED)
            .map(Self::Failover)
            .or_else(|| numbered(KEPT_INFIX).map(Self::Restore))
            .or_else(|| of_node.map(|(origin, _)| Self::OtherNode(origin)))
            .or_else(|| {
                name.split_once(SET_ASIDE_INFIX)
                    .map(|(stem, _)| Self::Release(stem))
            })
    }

    /// Returns true if the volume or the path with this title had the files.
    pub fn is_from(self, title: &str) -> bool {
        match self {
            Self::Release(stem) => title != stem && project_stem(title) == stem,
            Self::Restore(origin) | Self::Failover(origin) | Self::OtherNode(origin) => {
                origin == title
            }
        }
    }
}

/// Returns the name of a project volume without its driver's, with which the files that it loses would pass for
/// a project volume themselves.
pub fn project_stem(volume: &str) -> String {
    volume.replace(&format!("_{PROJECT_DRIVER}"), "")
}

/// Returns the replicated volume from which the local volume `name` was set aside.
pub fn diverged_from(name: &str) -> Option<&str> {
    match SetAsideBy::of(name)? {
        SetAsideBy::Failover(volume) => Some(volume),
        _ => None,
    }
}
