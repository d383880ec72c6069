//! Creates, joins and leaves a swarm, renews this node's certificate, and admits other nodes.

mod admission;
mod clock_watch;
mod init;
pub(super) mod join;
pub(super) mod join_request;
mod leave;
mod removal;
mod renewal;
mod restore;
mod restore_volumes;
pub(super) mod unattended;
