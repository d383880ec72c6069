//! Whole archives, honest and hostile, against a whole store. The parts have
//! their own tests beside them.

mod build;
mod bundles;
mod contents;
mod crash;
mod formats;
mod hostile;
mod husks;
mod layers;
mod names;
mod parts;
mod registry;
mod registry_http;
mod room;
mod sharing;
mod space;
