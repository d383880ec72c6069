//! Tests the ARM binaries under user-mode emulation and on a booted ARM kernel.
//!
//! Needs the output of `cross/build aarch64 armv7` and `tests/cross/arm-kernel`. `tests/run cross`
//! runs both.

mod booted;
mod emulated;
mod symbols;
