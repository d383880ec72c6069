//! Compares skep's output and API coverage with Docker's.

mod coverage;
mod differential;
mod json;
mod normalize;
pub(crate) mod output;
