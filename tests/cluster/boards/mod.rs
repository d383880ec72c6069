//! Checks that the harness gives a node the conditions of a board, and that the agent sees them.

mod clock;
mod disk;
mod interfaces;
