//! The routes of the swarm's nodes, and of their machines.

use crate::document::Document;
use crate::filters::Filters;
use crate::{Client, Query, RequestBody, RequestResult, Response, percent_encode, stale_version};
use hyper::Method;
use serde::Serialize;
use skep_console::sys::Socket;
use skep_types::machine::{BLINK_PATH, CLOCK_PATH, ClockChange};
use skep_types::node::{GossipStatus, Node, PruneResponse};
use skep_types::os::{SHELL_PATH, ShellRequest};
use skep_types::state::Availability;

/// How long an LED flashes, unless the user says otherwise.
pub const BLINK_SECONDS: i64 = 30;

fn node_path(name: &str) -> String {
    format!("/nodes/{}", percent_encode(name))
}

impl Client {
    pub fn nodes(&self) -> RequestResult<Vec<Node>> {
        self.nodes_matching(&Filters::none())
    }

    pub fn nodes_matching(&self, filters: &Filters) -> RequestResult<Vec<Node>> {
        self.get_as(&Query::new().filters(filters).append_to("/nodes"))
    }

    /// Lists the nodes as this one has heard of them by gossip, which needs no leader.
    pub fn gossip_statuses(&self) -> RequestResult<Vec<GossipStatus>> {
        self.get_as("/skep/v1/nodes")
    }

    pub fn inspect_node(&self, name: &str) -> RequestResult<Node> {
        self.get_as(&node_path(name))
    }

    pub fn inspect_node_document(&self, name: &str) -> RequestResult<Document<Node>> {
        Document::from_raw(self.get(&node_path(name))?)
    }

    pub fn inspect_node_text(&self, name: &str) -> RequestResult<String> {
        self.get_text(&node_path(name))
    }

    /// Replaces the spec of the node that the caller `read`. Fails if another update has changed it since.
    pub fn update_node(&self, read: &Node, spec: &impl Serialize) -> RequestResult<()> {
        let id = read.id.as_str();
        let mut submit = |version: u64| {
            let path = format!("{}/update?version={version}", node_path(id));
            self.request(Method::POST, &path, RequestBody::json(spec)?)
                .map(drop)
        };
        stale_version::retry(read.version.index, &mut submit, &mut || {
            let current = self.inspect_node(id).ok()?;
            (current.spec == read.spec).then_some(current.version.index)
        })
    }

    /// Sets a node's availability and keeps the rest of its spec.
    pub fn set_node_availability(
        &self,
        name: &str,
        availability: &Availability,
    ) -> RequestResult<()> {
        let mut node = self.inspect_node_document(name)?;
        let spec = node.raw.at_mut("Spec");
        spec.set("Availability", availability.as_str());
        self.update_node(&node.typed, spec)
    }

    pub fn remove_node(&self, name: &str, force: bool) -> RequestResult<()> {
        let query = Query::new().flag("force", force);
        self.delete(&query.append_to(&node_path(name))).map(drop)
    }

    /// Returns what a takeover by the manager that this client reaches would do.
    pub fn plan_takeover(&self) -> RequestResult<skep_model::takeover::Takeover> {
        self.get_as("/skep/v1/swarm/takeover")
    }

    /// Makes that manager the only one, if no other answers.
    pub fn lead_alone(&self) -> RequestResult<()> {
        self.post("/skep/v1/swarm/takeover", None).map(drop)
    }

    /// Removes the workers that are down.
    pub fn prune_nodes(&self) -> RequestResult<PruneResponse> {
        self.request(Method::POST, "/skep/v1/nodes/prune", RequestBody::Empty)?
            .decode()
    }

    /// Opens the log of a node's agent. An empty `tail` means all lines.
    pub fn node_logs(&self, node: &str, follow: bool, tail: &str) -> RequestResult<Response> {
        let query = Query::new()
            .flag("follow", follow)
            .with_nonempty("tail", tail);
        self.control_node(Method::GET, node, "logs", query)
    }

    /// Returns when the reboot has started. Without `force`, the leader refuses to lose its quorum.
    pub fn reboot_node(&self, node: &str, force: bool) -> RequestResult<()> {
        let query = Query::new().flag("force", force);
        self.control_node(Method::POST, node, "reboot", query)
            .map(drop)
    }

    /// Like [`Self::reboot_node`], but the machine stays off.
    pub fn power_off_node(&self, node: &str, force: bool) -> RequestResult<()> {
        let query = Query::new().flag("force", force);
        self.control_node(Method::POST, node, "poweroff", query)
            .map(drop)
    }

    fn control_node(
        &self,
        method: Method,
        node: &str,
        action: &str,
        query: Query,
    ) -> RequestResult<Response> {
        let path = format!("/skep/v1/nodes/{}/{action}", percent_encode(node));
        self.request(method, &query.append_to(&path), RequestBody::Empty)
    }

    /// Returns the name of the LED that flashes.
    pub fn blink_node(&self, node: &str, seconds: i64) -> RequestResult<String> {
        let query = Query::new().with("seconds", seconds.to_string());
        self.on_node(Some(node))
            .post_as(&query.append_to(BLINK_PATH), &())
    }

    /// Starts a process on a node's own system. Returns its stream, and the bytes already read from it.
    pub fn open_node_shell(
        &self,
        node: &str,
        request: &ShellRequest,
    ) -> RequestResult<(Socket, Vec<u8>)> {
        self.on_node(Some(node))
            .hijack(SHELL_PATH, RequestBody::json(request)?)
    }

    /// Sets the clock of this client's node, unless NTP keeps it.
    pub fn set_clock(&self, unix_nanoseconds: i64) -> RequestResult<ClockChange> {
        let query = Query::new().with("time", unix_nanoseconds.to_string());
        self.post_as(&query.append_to(CLOCK_PATH), &())
    }
}
