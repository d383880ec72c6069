//! `ui`: serves the dashboard. It is a client of the public API, and no proxy: the page gets only
//! the members that `model` and `queries` list, and can do only what `routes` lists.
//!
//! `server` accepts connections, and `access` decides who may do what. While a page is open,
//! `watch` and `measure` feed `state`, whose changes `hub` sends to every page.

mod access;
mod assets;
mod bundle;
mod hub;
mod logs;
mod measure;
mod model;
mod queries;
mod reply;
mod routes;
mod search;
mod server;
mod state;
mod watch;

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::Flags;
use crate::client::{Client, RequestError, RequestResult};
use crate::output::exit::{self, CliResult, Exit};
use access::Access;
use hub::Hub;
use skep_base::clock::with_timeout;
use skep_base::tls::ServerIdentity;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) const COMMAND: Command = Command::new(
    &["ui"],
    "[OPTIONS]",
    "Serve a dashboard of the swarm, and print its link",
    Arity::Exactly(0),
    &["\
. listen string Address to serve on, IP:PORT (default 127.0.0.1 and a free port)
. tls-cert string Serve HTTPS with this certificate, PEM; without it, only loopback allows changes
. tls-key string The certificate's private key, PEM"],
    run,
);

/// Timeout for a request to the node. It outlasts ssh's own, and the node's wait for a leader.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

fn run(inv: &Invocation) -> CliResult {
    let address = match inv.flags.get("listen") {
        None => SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        Some(text) => text.parse().map_err(|_| {
            format!("invalid --listen {text:?}: give IP:PORT, such as 127.0.0.1:8080")
        })?,
    };
    let identity = match (inv.flags.get("tls-cert"), inv.flags.get("tls-key")) {
        (None, None) => None,
        (Some(cert), Some(key)) => Some(ServerIdentity::load(Path::new(cert), Path::new(key))?),
        _ => return Err(Exit::failure("give both --tls-cert and --tls-key")),
    };
    let listener = TcpListener::bind(address)
        .map_err(|e| format!("failed to listen on {address}: {e}: choose another --listen"))?;
    let access = Access::new(listener.local_addr()?, identity)?;
    let host = inv.client.host();
    exit::print_line(&access.link())?;
    exit::warn(&format!(
        "This is the dashboard of {host}. A link works once, and the next one appears here. \
         Ctrl-C ends it."
    ));
    if address.ip().is_unspecified() {
        exit::warn("On another machine, put this machine's address into the link.");
    }
    if let Some(reason) = access.read_only() {
        exit::warn(reason);
    }
    let upstream = Invocation {
        program: inv.program.clone(),
        path: inv.path.clone(),
        flags: Flags::default(),
        operands: Vec::new(),
        client: Client::persistent(host.clone()),
        commands: inv.commands,
    };
    let hub = Arc::new(Hub::new(upstream, access.read_only()));
    let app = Arc::new(routes::App::new(access, hub));
    Ok(smol::block_on(server::serve(listener, app))?)
}

/// Fails a request to the node that takes longer than `timeout`.
async fn within<T>(
    timeout: Duration,
    request: impl Future<Output = RequestResult<T>>,
) -> RequestResult<T> {
    let expired = || RequestError::local(format!("The node has not answered for {timeout:?}."));
    with_timeout(timeout, request).await.ok_or_else(expired)?
}

/// Returns this machine's time in milliseconds since 1970. It is only shown.
fn now() -> i64 {
    milliseconds(crate::output::time::now())
}

fn milliseconds(time: crate::output::time::Timestamp) -> i64 {
    time.seconds * 1000 + i64::from(time.nanoseconds / 1_000_000)
}

/// Formats milliseconds since 1970 as a parameter of the API.
fn api_time(milliseconds: i64) -> String {
    let time = milliseconds.max(1);
    format!("{}.{:03}000000", time / 1000, time % 1000)
}

/// Returns an error's message as the node has worded it.
fn reason(error: &RequestError) -> &str {
    error
        .message
        .trim_start_matches("Error response from daemon: ")
}
