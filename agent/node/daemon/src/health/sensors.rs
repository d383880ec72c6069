//! Measures this machine's disk, temperature and voltage, and tells the engine of its faults. The
//! log writer reports failed writes itself.
//!
//! Invariant: a healthy node sends nothing.

use super::*;
use crate::engine_handle::Message;
use skep_base::machine::{self, VoltageAlarm};
use skep_base::threads::unblock;
use skep_control::engine::AnyInput;

/// It shares its wake-up with the load monitor's.
const INTERVAL: Duration = Duration::from_secs(10);
/// The kernel's alarm covers two seconds.
const VOLTAGE_INTERVAL: Duration = Duration::from_millis(1_500);

pub(super) async fn run(node: Node) {
    let parts = &node.subsystems;
    let mut was_read_only = false;
    let mut voltage = None;
    loop {
        // The sensor's module may load after the agent has started.
        let data_dir = parts.facts.data_dir.clone();
        let lacks_alarm = voltage.as_ref().is_none_or(Task::is_finished);
        let (mut reading, alarm) = unblock(move || {
            (
                machine::reading(&data_dir),
                lacks_alarm.then(VoltageAlarm::find),
            )
        })
        .await;
        if let Some(alarm) = alarm.flatten() {
            voltage = Some(spawn(watch_voltage(node.clone(), alarm)));
        }
        if std::mem::replace(&mut was_read_only, reading.is_read_only) != reading.is_read_only {
            let error =
                was_read_only.then(|| format!("{}: read-only file system", parts.facts.data_dir));
            parts
                .engine
                .send(Message::input(AnyInput::DiskError(error)))
                .await;
        }
        reading.refuses_writes |= lock(&parts.write_error).is_some();
        let faults = lock(&parts.health.sensors).update(clock::monotonic(), reading);
        if let Some(faults) = faults {
            parts
                .engine
                .send(Message::input(AnyInput::Machine(faults)))
                .await;
        }
        Timer::next_tick(INTERVAL).await;
    }
}

async fn watch_voltage(node: Node, alarm: VoltageAlarm) {
    while let Some(is_low) = alarm.is_raised() {
        lock(&node.subsystems.health.sensors).note_voltage(clock::monotonic(), is_low);
        Timer::next_tick(VOLTAGE_INTERVAL).await;
    }
}
