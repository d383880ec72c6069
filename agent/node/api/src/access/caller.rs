//! The identity of a request's sender, and the header that carries it in a forwarded request.
//!
//! Invariant: the header is accepted only from a manager that also lists it in `Connection`. A node
//! passes on a client's unknown headers, but never that one.

use hyper::header::{CONNECTION, HeaderMap, HeaderValue};
use skep_backend::SwarmView;
use skep_model::NodeId;
use skep_model::access_key::Role;

/// Holds `ROLE NAME` for a key, or `user NAME`.
pub(crate) const CALLER_HEADER: &str = "skep-caller";

/// The identity of a request's sender.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A client with an access key.
    Key { name: String, role: Role },
    /// A client on a socket of `node`, or of this node.
    User { name: String, node: Option<NodeId> },
    /// Another node, for itself or for a client for which it cannot vouch.
    Node(NodeId),
}

impl Caller {
    pub(crate) fn local(name: impl Into<String>) -> Self {
        let name = name.into();
        Self::User { name, node: None }
    }

    /// Returns the user at the other end of a Unix socket.
    pub(crate) async fn of_socket(socket: &smol::net::unix::UnixStream) -> Self {
        let uid = match rustix::net::sockopt::socket_peercred(socket) {
            Ok(peer) if peer.uid.is_root() => return Self::local("root"),
            Ok(peer) => peer.uid.as_raw().to_string(),
            Err(_) => return Self::local("a user"),
        };
        let users = skep_base::threads::unblock(|| std::fs::read_to_string("/etc/passwd"));
        let users = users.await.unwrap_or_default();
        let line = users.lines().find(|it| it.split(':').nth(2) == Some(&uid));
        match line.and_then(|line| line.split(':').next()) {
            Some(name) => Self::local(name),
            None => Self::local(format!("user {uid}")),
        }
    }

    /// Returns `key alice`, `root on board1` or `node board2`.
    pub(crate) async fn describe<B: SwarmView>(&self, backend: &B) -> String {
        let (who, node) = match self {
            Self::Key { name, .. } => return format!("key {name}"),
            Self::User { name, node } => (format!("{name} on"), node.clone()),
            Self::Node(node) => ("node".to_owned(), Some(node.clone())),
        };
        let host = backend.view(move |view| {
            let id = node.as_ref().or(view.node_id())?;
            let name = view.state().node(id).map(|it| &it.description.hostname);
            Some(name.filter(|it| !it.is_empty()).unwrap_or(&id.0).clone())
        });
        let host = host.await;
        format!("{who} {}", host.as_deref().unwrap_or("this node"))
    }

    /// Returns true for a reader's or an operator's key.
    pub(crate) fn is_restricted(&self) -> bool {
        matches!(self, Self::Key { role, .. } if *role != Role::Admin)
    }

    /// Overwrites the caller header, which the client may have set.
    pub(crate) fn write(&self, headers: &mut HeaderMap) {
        headers.remove(CALLER_HEADER);
        let text = match self {
            Self::Key { name, role } => format!("{} {name}", role.as_str()),
            Self::User { name, .. } => format!("user {name}"),
            Self::Node(_) => return,
        };
        if let Ok(value) = HeaderValue::from_str(&text) {
            headers.insert(CALLER_HEADER, value);
        }
    }

    /// Returns the caller for which `manager` vouches.
    pub(super) fn read(headers: &HeaderMap, manager: &NodeId) -> Option<Self> {
        let mut listed = headers.get_all(CONNECTION).iter();
        listed.find(|value| *value == CALLER_HEADER)?;
        let (kind, name) = headers.get(CALLER_HEADER)?.to_str().ok()?.split_once(' ')?;
        let name = name.to_owned();
        let node = Some(manager.clone());
        match kind {
            "user" => Some(Self::User { name, node }),
            role => Role::parse(role).map(|role| Self::Key { name, role }),
        }
    }
}
