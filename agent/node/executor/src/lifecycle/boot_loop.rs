//! Holds back a container that nobody has started by hand, if the board was reset at its last starts.

use super::Executor;
use crate::container::Container;
use crate::container::record::Record;
use skep_base::boot_loop;
use skep_oci::task::SERVICE_NAME_LABEL;
use std::time::Duration;

const WANTED_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl Executor {
    /// Returns true when the container may start, or false once it is not wanted any more.
    pub(super) async fn admit(&self, container: &Container, is_wanted: impl Fn() -> bool) -> bool {
        let (name, version, task) = {
            let record = &container.lock().record;
            (name_of(record), version_of(record), record.task.clone())
        };
        let admitted = async {
            boot_loop::admit_container(&name, &version).await;
            true
        };
        let called_off = async {
            smol::Timer::after(WANTED_POLL_INTERVAL).await;
            while is_wanted() {
                smol::Timer::after(WANTED_POLL_INTERVAL).await;
            }
            false
        };
        let what = "the end of a pause, because the board was reset when it last started";
        let verdict = smol::future::or(admitted, called_off);
        self.inner
            .observer
            .explain(task.as_ref(), what, verdict)
            .await
    }
}

/// A service gets new containers after a reset, so they share its name.
fn name_of(record: &Record) -> String {
    match record.create.config.labels.get(SERVICE_NAME_LABEL) {
        Some(service) => format!("service {service}"),
        None => format!("container {}", record.name.trim_start_matches('/')),
    }
}

/// Returns what an owner would change to keep a container from resetting its board.
fn version_of(record: &Record) -> String {
    let host = &record.create.host;
    let program = (&record.image_id, &record.path, &record.args);
    let rights = (host.privileged, &host.cap_add, host.memory);
    let text = format!("{program:?} {rights:?} {:?}", record.create.config.env);
    // A template may have put the task's ID into a variable.
    match &record.task {
        Some(task) => text.replace(task.as_str(), ""),
        None => text,
    }
}
