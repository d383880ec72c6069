//! Writes and reads the file of `swarm backup`. The client restores one, and so does a founder's card.
//!
//! Errors are sentences for the user.

pub mod destination;
pub mod file;
pub mod images;
mod produced;
pub mod reader;
pub mod restore;
pub mod sections;
pub mod stream;
pub mod unpack;
