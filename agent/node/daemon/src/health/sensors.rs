//! Measures this machine's disk, temperature and voltage, and tells the engine of its faults. The
//! log writer reports failed writes itself.
//!
//! Invariant: a healthy node sends nothing.

use super::hung_disk::{HANG_LIMIT, WriteProbe};
use super::*;
use crate::engine_handle::Message;
use skep_base::machine::{self, VoltageAlarm};
use skep_base::threads::unblock;
use skep_control::engine::Input;
use skep_control::health::Reading;
use std::time::Instant;

/// It shares its wake-up with the load monitor's.
const INTERVAL: Duration = Duration::from_secs(10);
/// The kernel's alarm covers two seconds.
const VOLTAGE_INTERVAL: Duration = Duration::from_millis(1_500);

pub(super) async fn run(health: Arc<Health>) {
    let mut was_failed = false;
    let mut voltage = None;
    let data_dir = std::path::Path::new(&health.data_dir);
    let mut probes = [data_dir.to_owned(), data_dir.join("volumes")].map(WriteProbe::new);
    let mut reading = Default::default();
    loop {
        // The sensor's module may load after the agent has started.
        let data_dir = health.data_dir.clone();
        let lacks_alarm = voltage.as_ref().is_none_or(Task::is_finished);
        let began = Instant::now();
        let mut measuring = unblock(move || {
            let stalled_since = probes.iter_mut().filter_map(WriteProbe::look).min();
            let reading = machine::reading(&data_dir);
            (
                probes,
                stalled_since,
                reading,
                lacks_alarm.then(VoltageAlarm::find),
            )
        });
        let measured = match clock::with_timeout(HANG_LIMIT, &mut measuring).await {
            Some(measured) => measured,
            None => {
                report(&health, reading, Some(began), &mut was_failed).await;
                measuring.await
            }
        };
        let stalled_since;
        let alarm;
        (probes, stalled_since, reading, alarm) = measured;
        if let Some(alarm) = alarm.flatten() {
            voltage = Some(spawn(watch_voltage(health.clone(), alarm)));
        }
        let hung_since = stalled_since.filter(|since| since.elapsed() >= HANG_LIMIT);
        report(&health, reading, hung_since, &mut was_failed).await;
        Timer::next_tick(INTERVAL).await;
    }
}

/// A disk that hangs counts as read-only.
async fn report(
    health: &Health,
    mut reading: Reading,
    hung_since: Option<Instant>,
    was_failed: &mut bool,
) {
    health.replication.set_hung(hung_since);
    reading.is_read_only |= hung_since.is_some();
    if std::mem::replace(was_failed, reading.is_read_only) != reading.is_read_only {
        let failure = match hung_since {
            Some(_) => "writes have hung for a minute",
            None => "read-only file system",
        };
        let error = was_failed.then(|| format!("{}: {failure}", health.data_dir));
        health
            .engine
            .send(Message::Input(Input::DiskError(error)))
            .await;
    }
    reading.refuses_writes |= lock(&health.write_error).is_some();
    let faults = lock(&health.sensors).update(clock::monotonic(), reading);
    if let Some(faults) = faults {
        health
            .engine
            .send(Message::Input(Input::Machine(faults)))
            .await;
    }
}

async fn watch_voltage(health: Arc<Health>, alarm: VoltageAlarm) {
    while let Some(is_low) = alarm.is_raised() {
        lock(&health.sensors).note_voltage(clock::monotonic(), is_low);
        Timer::next_tick(VOLTAGE_INTERVAL).await;
    }
}
