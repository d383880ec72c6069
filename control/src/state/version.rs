//! The format version that a Raft entry or a snapshot needs.

use super::Change;
use crate::codec::FIRST_VERSION;
use skep_model::{Service, TaskSpec};

/// The newest format version that this build reads and writes. A new kind of record needs no new
/// version; a new field in a postcard type does. The feature `next` imitates the version after it.
pub const VERSION: u16 = PRIVILEGES_VERSION + cfg!(feature = "next") as u16;

/// The version that added AppArmor options and Windows credential specs to services.
const PRIVILEGES_VERSION: u16 = 2;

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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::split_marker;
    use crate::state::State;
    use skep_model::{AppArmorOpts, Privileges, ServiceSpec, WallTime};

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
