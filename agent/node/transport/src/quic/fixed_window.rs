//! A fixed congestion window for overlay traffic, which has its own congestion control.
//!
//! Most frames belong to TCP connections between containers, and those slow down on loss. A second
//! controller below them would interfere with theirs. The bytes in flight are still bounded, so
//! that sending to a dead peer stops.

use crate::limits;
use quinn::congestion::{Controller, ControllerFactory};
use std::any::Any;
use std::sync::Arc;
use std::time::Instant;

/// A congestion controller with a fixed window.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct FixedWindow;

impl Controller for FixedWindow {
    fn on_congestion_event(&mut self, _: Instant, _: Instant, _: bool, _: u64) {}

    fn on_mtu_update(&mut self, _: u16) {}

    fn window(&self) -> u64 {
        limits::FRAMES_WINDOW
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(*self)
    }

    fn initial_window(&self) -> u64 {
        self.window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}

impl ControllerFactory for FixedWindow {
    fn build(self: Arc<Self>, _: Instant, _: u16) -> Box<dyn Controller> {
        Box::new(*self)
    }
}
