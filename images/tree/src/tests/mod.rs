//! Tests with other programs' archives, with hostile archives, and with trees that change.

mod formats;
mod interop;
mod walking;
