//! Keeps a board on its network. The agent observes and acts, and this crate decides.
//!
//! | module | decides |
//! |---|---|
//! | [`keyfile`] | whether a NetworkManager profile is valid, and what a board stores of it |
//! | `reach` | whether all that worked before a change still works |
//! | `survey` | on which adapter a profile belongs |
//! | `fallback` | when a board leaves a profile, and when it returns |

mod fallback;
pub mod keyfile;
mod reach;
mod survey;
#[cfg(test)]
mod tests;

pub use fallback::{Fallback, Probe, Step};
pub use reach::{Gateway, NameService, Protocol, Reach, Server, advice};
pub use survey::{Candidate, Link, STAND_IN_PRIORITY, Survey};
