//! Go's templates, as Docker uses them, and the ordered JSON that they read. No I/O.

pub mod golang;
pub mod json;
