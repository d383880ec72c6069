//! Tests for source rules that the compiler does not check: module layering, plain Rust, banned
//! names, and agreement between the docs and the source tree. They work on the source text only.
//!
//! Invariant: each rule states its reason, and a failure names the file, the line and the fix.

mod archives;
mod compat;
mod dropped_errors;
mod layering;
mod layers;
mod manual;
mod plain_rust;
mod search_patterns;
mod source;
mod tree;
mod version;
