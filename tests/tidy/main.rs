//! Rules about the source that a compiler does not check, as tests.
//!
//! Owns: the layering tables, length limits, banned names, the map of the source
//! against the tree. Invariant: a rule here has its reason beside it, and a
//! failing rule names the file, the line and what to do. Does not know what
//! any of the code does: it reads text.

mod compat;
mod layering;
mod layers;
mod lengths;
mod source;
mod tree;
