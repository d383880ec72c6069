//! The HTTP server: listeners, routing, requests, responses and hijacked connections.

pub(crate) mod body;
mod client_socket;
mod connection_limit;
mod disconnect;
pub(crate) mod filters;
pub(crate) mod hijack;
pub(crate) mod internal;
mod lenient_uri;
pub(crate) mod omitempty;
pub(crate) mod query;
pub(crate) mod request;
pub(crate) mod response;
pub(crate) mod router;
pub(crate) mod server;
pub(crate) mod stdcopy;
