//! The monotonic clock that the agent passes to the decisions in `skep_control`.

use skep_control::model::Millis;

/// Returns the engine's clock in milliseconds. This is `CLOCK_BOOTTIME`, which keeps running during
/// suspend.
pub(super) fn monotonic() -> Millis {
    let at = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let millis = i128::from(at.tv_sec) * 1000 + i128::from(at.tv_nsec) / 1_000_000;
    Millis(u64::try_from(millis).unwrap_or(0))
}
