//! Makes a board's LED flash, so that its owner can tell it from the others.
//!
//! Invariant: the LED gets its trigger back, also when requests overlap.

use skep_base::disk::io_error;
use skep_base::error::{Error, Result};
use skep_base::threads::spawn;
use smol::Timer;
use smol::lock::Mutex;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const LEDS: &str = "/sys/class/leds";
/// A Raspberry Pi's green LED and then its red one, under the names of newer and older kernels.
const NAMES: [&str; 4] = ["ACT", "led0", "PWR", "led1"];
/// Faster and more regular than a card's activity.
const HALF_PERIOD: Duration = Duration::from_millis(150);

#[derive(Default)]
pub(crate) struct Led {
    /// `None` while the LED does not flash.
    until: Arc<Mutex<Option<Instant>>>,
}

/// An LED that is off its trigger until this is dropped.
struct Borrowed {
    dir: PathBuf,
    trigger: String,
    brightness: String,
}

impl Led {
    /// Returns the LED's name.
    pub(crate) async fn blink(&self, duration: Duration) -> Result<String> {
        let exists = |name: &&str| Path::new(LEDS).join(name).exists();
        let name = NAMES.into_iter().find(exists).ok_or_else(|| {
            Error::not_implemented(format!(
                "this machine has none of the LEDs {}: tell it by its address in `skep status`",
                NAMES.join(", ")
            ))
        })?;
        let mut until = self.until.lock().await;
        if until.is_none() {
            let led = Borrowed::take(Path::new(LEDS).join(name))?;
            spawn(flash(led, self.until.clone())).detach();
        }
        *until = Some(Instant::now() + duration);
        Ok(name.to_owned())
    }
}

async fn flash(led: Borrowed, until: Arc<Mutex<Option<Instant>>>) {
    for brightness in ["1", "0"].into_iter().cycle() {
        let mut until = until.lock().await;
        let is_due = until.is_some_and(|until| Instant::now() < until);
        if !is_due || led.write("brightness", brightness).is_err() {
            // Under the lock, or the next request would take `none` for the LED's trigger.
            drop(led);
            *until = None;
            return;
        }
        drop(until);
        Timer::after(HALF_PERIOD).await;
    }
}

impl Borrowed {
    fn take(dir: PathBuf) -> Result<Self> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|error| io_error("read", &path, &error))
        };
        // The file lists all triggers, with the current one in brackets.
        let triggers = read("trigger")?;
        let led = Self {
            trigger: triggers
                .split(['[', ']'])
                .nth(1)
                .unwrap_or("none")
                .to_owned(),
            brightness: read("brightness")?,
            dir,
        };
        led.write("trigger", "none")?;
        Ok(led)
    }

    fn write(&self, name: &str, value: &str) -> Result<()> {
        let path = self.dir.join(name);
        fs::write(&path, value).map_err(|error| io_error("write", &path, &error))
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        // In this order, because a brightness of 0 removes a trigger.
        let restored = self.write("brightness", &self.brightness);
        if let Err(error) = restored.and_then(|()| self.write("trigger", &self.trigger)) {
            log::warn!("the LED does not show the card's activity until the next boot: {error}");
        }
    }
}
