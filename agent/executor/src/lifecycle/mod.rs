//! The state changes of a container: create, start, stop, exit, remove, and restore after an agent
//! restart.

pub(crate) mod create;
pub(crate) mod exit;
mod health;
pub(crate) mod orphans;
mod remove;
mod restore;
mod signal;
pub(crate) mod start;
pub(crate) mod stop;
mod update;
