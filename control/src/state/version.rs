//! Format versions of Raft log entries and snapshots.
//!
//! A follower that skipped data it cannot read would diverge from the other managers. Data that
//! needs more than the first version therefore starts with a version marker. Every later version
//! recognizes the marker, and the first version fails to decode it.
//!
//! Invariant: an entry or snapshot is read completely or not at all.

use super::Change;
use crate::model::{Service, TaskSpec};

/// The newest format version that this build reads and writes. A new kind of record needs no new
/// version; a new field in a postcard type does. The feature `next` imitates the version after it.
pub const VERSION: u16 = PRIVILEGES_VERSION + cfg!(feature = "next") as u16;

/// The version of data without a marker.
pub const FIRST_VERSION: u16 = 1;

/// The version that added AppArmor options and Windows credential specs to services.
const PRIVILEGES_VERSION: u16 = 2;

/// The version marker. No postcard varint begins like this, and version 1 entries and snapshots
/// both begin with a varint.
const MARKER: [u8; 10] = [0xff; 10];

/// Returns the highest version that any of the changes needs.
pub(crate) fn required_version(changes: &[Change]) -> u16 {
    let versions = changes.iter().map(Change::required_version);
    versions.fold(FIRST_VERSION, u16::max)
}

/// Returns the version that a service's current and previous specs need.
pub(super) fn for_service(service: &Service) -> u16 {
    let specs = service.previous_spec.iter().chain([&service.spec]);
    let versions = specs.map(|spec| for_task(&spec.task_template));
    versions.fold(FIRST_VERSION, u16::max)
}

/// Returns the version that a task spec needs.
pub(super) fn for_task(task: &TaskSpec) -> u16 {
    match &task.container_spec.privileges {
        Some(privileges) if !privileges.fits_log_v1() => PRIVILEGES_VERSION,
        _ => FIRST_VERSION,
    }
}

/// Prefixes `bytes` with the marker and version, unless it is the first version.
pub(crate) fn add_marker(version: u16, bytes: Vec<u8>) -> Vec<u8> {
    match version {
        ..=FIRST_VERSION => bytes,
        _ => [&MARKER[..], &version.to_le_bytes(), &bytes].concat(),
    }
}

/// Splits `bytes` into the version and the payload.
pub(crate) fn split_marker(bytes: &[u8]) -> (u16, &[u8]) {
    let marked = bytes.strip_prefix(&MARKER);
    match marked.and_then(<[u8]>::split_first_chunk) {
        Some((version, rest)) => (u16::from_le_bytes(*version).max(FIRST_VERSION), rest),
        None => (FIRST_VERSION, bytes),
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
        let bytes = postcard::to_vec(&entry).unwrap();
        assert_eq!(add_marker(FIRST_VERSION, bytes.clone()), bytes);
        assert_eq!(split_marker(&bytes), (FIRST_VERSION, &bytes[..]));
        let marked = add_marker(3, bytes.clone());
        assert_eq!(split_marker(&marked), (3, &bytes[..]));
        assert!(postcard::from_bytes::<(WallTime, Vec<Change>)>(&marked).is_err());
        assert!(postcard::from_bytes::<u64>(&marked).is_err());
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
            State::default().revise_service(service)
        };
        let plain = changes(spec(None), Some(spec(None)));
        assert_eq!(required_version(&plain), FIRST_VERSION);
        let extended = spec(Some(AppArmorOpts::default()));
        let before = changes(spec(None), Some(extended.clone()));
        assert_eq!(required_version(&before), PRIVILEGES_VERSION);

        let mut state = State::default();
        state.apply(1, WallTime(1), changes(extended, None));
        let snapshot = state.to_snapshot();
        assert_eq!(split_marker(&snapshot).0, PRIVILEGES_VERSION);
        assert_eq!(State::from_snapshot(&snapshot), Ok(state));
    }
}
