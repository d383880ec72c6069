//! Creates, joins and leaves a swarm, and admits other nodes to it.

mod admission;
mod init;
pub(super) mod join;
pub(super) mod join_request;
mod leave;
pub(super) mod removal;
