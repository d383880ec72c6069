//! Decides how an image reaches the nodes that need it: which node pulls it from a registry,
//! which nodes upload to which, and which worker may download it.

pub mod authorization;
pub mod pull_lease;
pub mod scheduler;
