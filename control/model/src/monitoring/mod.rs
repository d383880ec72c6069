//! What a swarm reports about itself: its events, its conditions, and the alerts for those.

mod agent_warning;
pub mod alerts;
mod event;
pub mod health;

pub use event::*;
