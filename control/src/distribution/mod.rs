//! Decides how an image reaches the nodes that need it: which node pulls it from a registry, and
//! which nodes upload to which.

pub mod pull_lease;
pub mod scheduler;
