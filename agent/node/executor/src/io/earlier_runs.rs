//! Keeps one log for a slot of a Compose project, although each update makes a new container.
//!
//! When a task's container leaves the slot's history, its log moves into the directory of the oldest
//! container that stays, as an *earlier run*. The logs go with the slot's last container.
//!
//! ```text
//! DATA/tasks/ID/earlier/CREATED-long/log/    a run that lasted
//! DATA/tasks/ID/earlier/CREATED-short/log/   one that did not
//! ```
//!
//! Invariant: the earlier runs are bounded, and a crash loop evicts only its own repeats. The run
//! before it and its first crash stay.

use crate::container::Container;
use crate::container::index::ContainerIndex;
use crate::container::record::Status;
use skep_base::disk;
use skep_base::error::Result;
use skep_model::{CONTAINER_NAME_LABEL, SECOND};
use skep_oci::task::SERVICE_ID_LABEL;
use skep_shim::logs::{self, LOG_DIR, LogFilter, Reader};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

const EARLIER_DIR: &str = "earlier";
const SHORT_SUFFIX: &str = "-short";
const LONG_SUFFIX: &str = "-long";
/// A run of fewer nanoseconds may be part of a crash loop.
const LONG_RUN_NANOS: i64 = 60 * SECOND;
/// The most earlier runs of a slot. Each is opened for every read of the log.
const RUNS_MAX: usize = 32;
/// Their most bytes, which is one default log. The latest long run does not count.
const BYTES_MAX: u64 = 10_000_000;

/// Moves a container's logs to the oldest other container of its slot, if there is one. Blocks.
pub(crate) fn hand_over(container: &Container, containers: &ContainerIndex) -> io::Result<()> {
    let Some(slot) = slot_of(container) else {
        return Ok(());
    };
    let others = containers.all().into_iter().filter(|other| {
        let is_leaving = other.lock().state.status == Status::Removing;
        other.id != container.id && !is_leaving && slot_of(other).as_ref() == Some(&slot)
    });
    let Some(heir) = others.min_by_key(|other| other.lock().record.created) else {
        return Ok(());
    };
    let name = {
        let inner = container.lock();
        let ran_nanos = inner.state.finished_at.0 - inner.state.started_at.0;
        let suffix = if ran_nanos < LONG_RUN_NANOS {
            SHORT_SUFFIX
        } else {
            LONG_SUFFIX
        };
        format!("{:020}{suffix}", inner.record.created.0)
    };
    move_runs(&container.dir, &name, &heir.dir)
}

/// Returns the service's ID and Compose's name of the container, if it is a project's task.
fn slot_of(container: &Container) -> Option<[String; 2]> {
    let labels = &container.lock().record.create.config.labels;
    let service = labels.get(SERVICE_ID_LABEL)?;
    Some([service.clone(), labels.get(CONTAINER_NAME_LABEL)?.clone()])
}

/// Moves the earlier runs of the container in `from`, and its own as `name`, to the one in `to`.
fn move_runs(from: &Path, name: &str, to: &Path) -> io::Result<()> {
    let earlier = to.join(EARLIER_DIR);
    // One rename costs the flash less than one for each run.
    if fs::rename(from.join(EARLIER_DIR), &earlier).is_err() {
        for run in list(from) {
            fs::rename(&run, earlier.join(run.file_name().unwrap_or_default()))?;
        }
    }
    if log_bytes(from) > 0 {
        // `create_dir_all` would bring back the directory of a container that was just removed.
        let _ = fs::create_dir(&earlier);
        fs::create_dir(earlier.join(name))?;
        fs::rename(from.join(LOG_DIR), earlier.join(name).join(LOG_DIR))?;
    }
    let mut runs = list(to);
    while let Some(index) = surplus(&runs) {
        disk::remove_tree(&runs.remove(index))?;
    }
    Ok(())
}

/// Returns the run to drop next, unless the runs are within their bounds.
fn surplus(runs: &[PathBuf]) -> Option<usize> {
    let is_short = |index: usize| runs[index].to_string_lossy().ends_with(SHORT_SUFFIX);
    let latest_long = (0..runs.len()).rfind(|index| !is_short(*index));
    let mut counted = (0..runs.len()).filter(|index| Some(*index) != latest_long);
    let bytes: u64 = counted.clone().map(|index| log_bytes(&runs[index])).sum();
    if runs.len() <= RUNS_MAX && bytes <= BYTES_MAX {
        return None;
    }
    let repeat = (1..runs.len()).find(|index| is_short(*index) && is_short(index - 1));
    repeat.or(counted.next())
}

fn log_bytes(run: &Path) -> u64 {
    let files = fs::read_dir(run.join(LOG_DIR)).into_iter().flatten();
    let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
    sizes.sum()
}

/// Returns the earlier runs of the container in `dir`, oldest first.
fn list(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir.join(EARLIER_DIR)).into_iter().flatten();
    let mut runs: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    runs.sort();
    runs
}

/// Returns the readers that precede the container's own log, oldest first. Blocks.
pub(crate) fn read(dir: &Path, filter: &LogFilter) -> Result<Vec<Reader>> {
    let mut filter = filter.clone();
    let mut readers = Vec::new();
    let mut later = dir.to_owned();
    for run in list(dir).into_iter().rev() {
        if let Some(lines) = filter.tail {
            let given = logs::read(&later, &filter)?.filter(|entry| !entry.partial);
            match lines.saturating_sub(given.count() as u64) {
                0 => break,
                missing => filter.tail = Some(missing),
            }
        }
        readers.insert(0, logs::read(&run, &filter)?);
        later = run;
    }
    Ok(readers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes the logs of runs on from each container to the next. Returns those that are left.
    fn kept_after(runs: impl Iterator<Item = (&'static str, u64)>) -> Vec<usize> {
        let root = tempfile::tempdir().unwrap();
        let dir = |number: usize| root.path().join(number.to_string());
        let mut last = 0;
        for (number, (suffix, bytes)) in runs.enumerate() {
            fs::create_dir_all(dir(number).join(LOG_DIR)).unwrap();
            let file = fs::File::create(dir(number).join(LOG_DIR).join("0")).unwrap();
            file.set_len(bytes).unwrap();
            last = number + 1;
            fs::create_dir(dir(last)).unwrap();
            move_runs(&dir(number), &format!("{number:04}{suffix}"), &dir(last)).unwrap();
        }
        let number = |run: PathBuf| {
            run.file_name().unwrap().to_string_lossy()[..4]
                .parse()
                .unwrap()
        };
        list(&dir(last)).into_iter().map(number).collect()
    }

    #[test]
    fn a_crash_loop_keeps_the_run_before_it_and_its_first_crash() {
        let long = [(LONG_SUFFIX, 2 * BYTES_MAX)].into_iter();
        let kept = kept_after(long.chain([(SHORT_SUFFIX, 1); 100]));
        assert_eq!(kept.len(), RUNS_MAX);
        assert_eq!([kept[0], kept[1], kept[RUNS_MAX - 1]], [0, 1, 100]);
    }

    #[test]
    fn old_runs_make_room() {
        assert_eq!(
            kept_after([(LONG_SUFFIX, BYTES_MAX); 4].into_iter()),
            [2, 3]
        );
        assert_eq!(
            kept_after([(LONG_SUFFIX, 1); 40].into_iter())[0],
            40 - RUNS_MAX
        );
    }
}
