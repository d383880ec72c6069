//! Format versions of Raft log entries and snapshots.
//!
//! A follower that skipped data it cannot read would diverge from the other managers. Data that
//! needs more than the first version therefore starts with a version marker. Every later version
//! recognizes the marker, and the first version fails to decode it.
//!
//! Invariant: an entry or snapshot is read completely or not at all.

use super::Change;
use crate::model::{Service, TaskSpec};

/// The newest format version that this build reads and writes. Increment it for each new [`Change`]
/// variant and any other addition to the state.
pub const VERSION: u16 = if cfg!(feature = "next") {
    3
} else {
    PRIVILEGES
};

/// The version of data without a marker.
pub const FIRST: u16 = 1;

/// The version that added AppArmor options and Windows credential specs to services.
const PRIVILEGES: u16 = 2;

/// The version marker. No postcard varint begins like this, and version 1 entries and snapshots
/// both begin with a varint.
const MARK: [u8; 10] = [0xff; 10];

/// Returns the highest version that any of the changes needs.
pub(crate) fn needed(changes: &[Change]) -> u16 {
    let all = changes.iter().map(Change::since);
    all.fold(FIRST, u16::max)
}

/// Returns the version that a service's current and previous specs need.
pub(super) fn of_service(service: &Service) -> u16 {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    let all = specs.map(|spec| of_task(&spec.task_template));
    all.fold(FIRST, u16::max)
}

/// Returns the version that a task spec needs.
pub(super) fn of_task(task: &TaskSpec) -> u16 {
    match &task.container_spec.privileges {
        Some(privileges) if !privileges.is_of_first() => PRIVILEGES,
        _ => FIRST,
    }
}

/// Prefixes `bytes` with the marker and version, unless it is the first version.
pub(crate) fn mark(version: u16, bytes: Vec<u8>) -> Vec<u8> {
    match version {
        ..=FIRST => bytes,
        _ => [&MARK[..], &version.to_le_bytes(), &bytes].concat(),
    }
}

/// Splits `bytes` into the version and the payload.
pub(crate) fn open(bytes: &[u8]) -> (u16, &[u8]) {
    let marked = bytes.strip_prefix(&MARK);
    match marked.and_then(<[u8]>::split_first_chunk) {
        Some((version, rest)) => (u16::from_le_bytes(*version).max(FIRST), rest),
        None => (FIRST, bytes),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{AppArmorOpts, Privileges, ServiceSpec, WallTime};
    use crate::state::State;

    #[test]
    fn version_1_has_no_marker_and_cannot_decode_marked_data() {
        let entry = (WallTime(7), Vec::<Change>::new());
        let bytes = postcard::to_allocvec(&entry).unwrap();
        assert_eq!(mark(FIRST, bytes.clone()), bytes);
        assert_eq!(open(&bytes), (FIRST, &bytes[..]));
        let later = mark(3, bytes.clone());
        assert_eq!(open(&later), (3, &bytes[..]));
        assert!(postcard::from_bytes::<(WallTime, Vec<Change>)>(&later).is_err());
        assert!(postcard::from_bytes::<u64>(&later).is_err());
    }

    #[test]
    fn only_services_with_newer_fields_need_a_newer_version() {
        let spec = |app_armor| {
            let mut spec = ServiceSpec::default();
            spec.task_template.container_spec.privileges = Some(Privileges {
                app_armor,
                ..Privileges::default()
            });
            spec
        };
        let changes = |spec, previous_spec| {
            let service = Service {
                id: "s1".into(),
                spec,
                previous_spec,
                ..Service::default()
            };
            State::default().revised(service)
        };
        let plain = changes(spec(None), Some(spec(None)));
        assert_eq!(needed(&plain), FIRST);
        let more = spec(Some(AppArmorOpts::default()));
        let before = changes(spec(None), Some(more.clone()));
        assert_eq!(needed(&before), PRIVILEGES);

        let mut state = State::default();
        state.apply(1, WallTime(1), changes(more, None));
        let snapshot = state.to_snapshot();
        assert_eq!(open(&snapshot).0, PRIVILEGES);
        assert_eq!(State::from_snapshot(&snapshot), Ok(state));
    }
}
