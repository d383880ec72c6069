//! Decides how an image reaches the nodes that need it: which node pulls it from a registry,
//! which nodes upload to which, which worker may download it, and which nodes keep copies.

pub mod authorization;
pub mod copies;
pub mod needs;
pub mod pull_lease;
pub mod scheduler;
