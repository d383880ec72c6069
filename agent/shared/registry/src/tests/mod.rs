//! The client against mock registries, with a real store.

mod http;
mod pulls;
