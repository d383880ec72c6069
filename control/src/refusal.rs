//! Why something asked for is not done: a status and Docker's own words.
//!
//! A leaf: looking up, requests and readers all refuse in the same way.

use std::fmt;

/// What `/swarm` and everything under it answers with when there is none.
pub const NOT_A_MANAGER: &str = "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again.";

/// What everything that needs the managers' agreement answers with while there
/// is none.
pub const NO_LEADER: &str = "The swarm does not have a leader. It's possible that too few managers are online. Make sure more than half of the managers are online.";

/// How the refusal of a manager begins that knows another one to be the leader.
pub const NOT_THE_LEADER: &str = "this node does not lead the swarm";

/// What a node says that is in a swarm which does not know it any more.
pub const WAS_REMOVED: &str = "This node was removed from its swarm. Use \"docker swarm leave\" to forget that swarm; then it can join again with a token (\"docker swarm join-token worker\" on a manager shows it).";

/// What a manager answers with whose disk is sealed until somebody gives the
/// unlock key.
pub const LOCKED: &str = "Swarm is encrypted and needs to be unlocked before it can be used. Please use \"docker swarm unlock\" to unlock it.";

/// What is said of a manager that cannot read the managers' log, which takes
/// that version.
pub(crate) fn upgrade(version: u16) -> String {
    format!(
        "the managers' log needs version {version}, which this node's skep does not read: upgrade this node; until then it has no part as a manager"
    )
}

/// What is said of a manager whose log is damaged, until others have told it
/// again what was in it.
pub(crate) fn damaged(damage: &impl fmt::Display) -> String {
    format!(
        "the {damage}: this node gets the state again from the other managers; if there are none, restore a backup, or keep the log up to that byte (see \"Back up\" in skep's docs/operations.md)"
    )
}

/// Why a request is refused, in terms of HTTP status codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// 400: the request itself is wrong.
    Invalid,
    /// 404: no such object.
    NotFound,
    /// 409: the object's state does not allow it.
    Conflict,
    /// 500: Docker answers so for `update out of sequence`, too.
    Internal,
    /// 501: not done by design.
    NotImplemented,
    /// 503: no swarm, not a manager, no quorum.
    Unavailable,
    /// 503: this node does not lead, another one may: ask that one. Which,
    /// `View::leader` says.
    NotLeader,
}

impl Kind {
    /// The HTTP status code.
    pub fn status(self) -> u16 {
        match self {
            Self::Invalid => 400,
            Self::NotFound => 404,
            Self::Conflict => 409,
            Self::Internal => 500,
            Self::NotImplemented => 501,
            Self::Unavailable | Self::NotLeader => 503,
        }
    }
}

/// A request that was not carried out; nothing was changed. The wording is
/// Docker's where Docker has one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub kind: Kind,
    pub message: String,
}

macro_rules! constructors {
    ($($name:ident => $kind:ident;)*) => {$(
        pub fn $name(message: impl Into<String>) -> Self {
            Self { kind: Kind::$kind, message: message.into() }
        }
    )*};
}

impl Refusal {
    constructors! {
        invalid => Invalid;
        not_found => NotFound;
        conflict => Conflict;
        internal => Internal;
        not_implemented => NotImplemented;
        unavailable => Unavailable;
        not_leader => NotLeader;
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}
