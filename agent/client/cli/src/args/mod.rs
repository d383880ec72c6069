//! Defines commands and flags, parses the command line and prints help.

pub(crate) mod command;
pub(crate) mod examples;
pub(crate) mod flags;
pub(crate) mod global;
pub(crate) mod go_literal;
pub(crate) mod help;
pub(crate) mod suggestion;
