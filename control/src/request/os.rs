//! Starts, resumes and cancels an OS update, and stores its progress.
//!
//! Invariant: a swarm never has boards in the turns of an OS update and of an upgrade at once.

use super::*;
use skep_model::os::{OsRelease, OsUpdate};
use skep_uplink::keyfile::{self, Keyfile};

/// Maximum size of a release as JSON, in bytes. It must fit into a site's order.
const RELEASE_BYTES_MAX: usize = 192 << 10;
/// How long a board may be silent during its turn, in seconds. It may have lost power in the middle
/// of an installation, and checks its file systems before the agent starts.
const SILENCE_SECONDS: u32 = 600;

/// A change to the swarm's OS update.
#[derive(Clone, Debug)]
pub enum OsRequest {
    /// Replaces the previous update with one of all current nodes. Its rollout is ignored.
    Start(Box<OsUpdate>),
    /// Resumes a halted update. The failed boards try again, or are left out.
    Resume {
        skips_failed: bool,
        /// The services and volumes that do not work now.
        broken: BTreeSet<String>,
    },
    Cancel,
    /// Stores the leader's decision, unless the update has changed since `version`.
    Advance {
        version: u64,
        nodes: UpgradeNodes,
        excused: BTreeSet<String>,
    },
}

pub(super) fn evaluate(context: &mut Context<'_>, request: OsRequest) -> Outcome {
    let stored = context.state.record::<OsUpdate>("");
    let missing = || ApiError::conflict("this swarm has no OS update: start one with a directory");
    let update = match request {
        OsRequest::Start(update) => start(context, stored.unwrap_or_default(), *update)?,
        OsRequest::Resume {
            skips_failed,
            broken,
        } => {
            let mut update = stored.ok_or_else(missing)?;
            refuse_during_upgrade(context.state)?;
            update.rollout = upgrade::resume(context, update.rollout, skips_failed, upgrade::OS)?;
            // A board that is left out may have broken a service, for which no other can wait.
            if skips_failed {
                update.excused.extend(broken);
            }
            update
        }
        OsRequest::Cancel => {
            let mut update = stored.ok_or_else(missing)?;
            update.rollout.is_cancelled |= !update.rollout.is_over();
            update
        }
        OsRequest::Advance {
            version,
            nodes,
            excused,
        } => {
            let index = context.state.record_version::<OsUpdate>("");
            check_version(version, Version { index })?;
            let mut update = stored.ok_or_else(missing)?;
            update.rollout.nodes = nodes;
            update.excused = excused;
            upgrade::refuse_second_turn(&update.rollout, context.state.upgrade(), upgrade::AGENTS)?;
            update
        }
    };
    let change = context.state.put_record("", &update)?;
    Ok(Accepted {
        changes: change.into_iter().collect(),
        reply: RequestReply::Stored(update.rollout.id),
    })
}

fn refuse_during_upgrade(state: &State) -> Result<(), ApiError> {
    upgrade::refuse_if_active(state.upgrade().as_ref(), upgrade::AGENTS)
}

fn start(
    context: &mut Context<'_>,
    previous: OsUpdate,
    mut update: OsUpdate,
) -> Result<OsUpdate, ApiError> {
    let release = &update.release;
    check_os_release(release)?;
    check_boards(context.state, release)?;
    refuse_during_upgrade(context.state)?;
    // The board that has the stick reboots during the update, and then sends its bundle again.
    let is_repeated = !release.number.is_empty() && *release == previous.release;
    if is_repeated && !previous.rollout.is_halted() && !previous.rollout.is_cancelled {
        return Ok(previous);
    }
    // A stick that turns up again must not bring last year's password back.
    if !release.number.is_empty() && release.number < previous.highest_number {
        return Err(ApiError::conflict(format!(
            "{} is older than the OS release with the number {}, which this swarm has had: create \
             it with a higher number",
            release.name, previous.highest_number
        )));
    }
    update.missed = previous.missed_afterwards();
    update.highest_number = previous.highest_number.max(release.number.clone());
    let spec = UpgradeSpec {
        archives: release.packages.iter().cloned().collect(),
        timeout_seconds: SILENCE_SECONDS,
        ..UpgradeSpec::default()
    };
    update.rollout = upgrade::start(context, Some(previous.rollout), spec, upgrade::OS)?;
    Ok(update)
}

/// Checks all that the leader would refuse of an OS release in any swarm.
///
/// # Errors
/// The release is too large, or a profile is invalid.
pub fn check_os_release(release: &OsRelease) -> Result<(), ApiError> {
    if serde_json::to_vec(release).map_or(usize::MAX, |json| json.len()) > RELEASE_BYTES_MAX {
        return Err(ApiError::invalid(format!(
            "the profiles and config.txt of {} have more than {RELEASE_BYTES_MAX} bytes together",
            release.name
        )));
    }
    for profile in &release.profiles {
        keyfile::check_name(&profile.name)
            .and_then(|()| Keyfile::parse_written(&profile.text))
            .map_err(|reason| ApiError::invalid(format!("{}: {reason}", profile.path())))?;
    }
    Ok(())
}

/// Refuses a profile for a board that does not exist, and one address for two boards.
fn check_boards(state: &State, release: &OsRelease) -> Result<(), ApiError> {
    let hostnames: BTreeSet<_> = state
        .nodes()
        .map(|node| node.description.hostname.to_ascii_lowercase())
        .collect();
    let mut boards = release.profiles.iter().map(|profile| &profile.board);
    let is_unknown =
        |board: &&String| !board.is_empty() && !hostnames.contains(&board.to_ascii_lowercase());
    if let Some(board) = boards.find(is_unknown) {
        return Err(ApiError::invalid(format!(
            "network/{board} is for a board that this swarm does not have: \"skep os ls\" shows the names"
        )));
    }
    let mut owners = BTreeMap::new();
    for hostname in &hostnames {
        for profile in release.for_board(hostname).profiles {
            let keyfile = Keyfile::parse(&profile.text).map_err(ApiError::invalid)?;
            for address in keyfile.static_addresses() {
                let owner = *owners.entry(address.clone()).or_insert(hostname);
                if owner != hostname {
                    return Err(ApiError::invalid(format!(
                        "{} gives {address} to both {owner} and {hostname}: put a profile with an \
                         address of its own into network/BOARD for each board",
                        profile.path()
                    )));
                }
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_model::stack::ReleaseNumber;

    /// A swarm of one board.
    struct Swarm {
        state: State,
        random: Random,
    }

    impl Swarm {
        fn new() -> Self {
            let node = Node {
                id: "pi".into(),
                ..Node::default()
            };
            let mut state = State::default();
            state.apply(1, WallTime(1), vec![Change::PutNode(Box::new(node))]);
            let random = Random::new([0; 32]);
            Self { state, random }
        }

        fn request(&mut self, operation: Request) -> Result<(), String> {
            let mut context = Context {
                state: &self.state,
                is_rollback: false,
                node: &NodeId::from("pi"),
                liveness: &Liveness::default(),
                data_paths: &Vec::new,
                listeners: &BTreeMap::new,
                observed: &BTreeMap::new(),
                storage: &Default::default(),
                has_volume: &|_| false,
                is_lease_expired: &|_| false,
                time: LeaderTime::default(),
                wall: WallTime(1),
                random: &mut self.random,
            };
            let accepted = crate::request::evaluate(&mut context, operation);
            let changes = accepted.map_err(|error| error.message)?.changes;
            let version = self.state.version() + 1;
            self.state.apply(version, WallTime(1), changes);
            Ok(())
        }

        /// Starts an OS update from a stick. A name without a number stands for a directory.
        fn apply(&mut self, name: &str) -> Result<(), String> {
            let mut update = OsUpdate::default();
            update.release.name = name.to_owned();
            update.release.number = ReleaseNumber::of_file(name);
            self.request(Request::Os(Box::new(OsRequest::Start(Box::new(update)))))
        }

        fn advance(&mut self, progress: UpgradeProgress) -> Result<(), String> {
            self.request(Request::Os(Box::new(OsRequest::Advance {
                version: self.state.record_version::<OsUpdate>(""),
                nodes: [("pi".into(), progress)].into(),
                excused: BTreeSet::new(),
            })))
        }

        fn upgrade(&mut self) -> Result<(), String> {
            let spec = UpgradeSpec {
                archives: vec![ReleaseArchive::default()],
                timeout_seconds: 1,
                monitor_seconds: 1,
                ..UpgradeSpec::default()
            };
            self.request(Request::Upgrade(Box::new(UpgradeRequest::Start(spec))))
        }

        fn advance_upgrade(&mut self, progress: UpgradeProgress) -> Result<(), String> {
            self.request(Request::Upgrade(Box::new(UpgradeRequest::Advance {
                version: self.state.upgrade_version(),
                nodes: [("pi".into(), progress)].into(),
            })))
        }

        fn rollout_id(&self) -> String {
            self.state.record::<OsUpdate>("").unwrap().rollout.id
        }
    }

    #[test]
    fn a_board_is_never_in_the_turns_of_both_rollouts() {
        let mut swarm = Swarm::new();
        swarm.upgrade().unwrap();
        swarm.apply("os").unwrap();
        swarm.advance(UpgradeProgress::Trying).unwrap();
        for refused in [
            swarm.upgrade(),
            swarm.advance_upgrade(UpgradeProgress::Trying),
            swarm.apply("other"),
        ] {
            assert!(refused.unwrap_err().contains("an OS update is in progress"));
        }

        swarm.advance(UpgradeProgress::Waiting).unwrap();
        swarm.advance_upgrade(UpgradeProgress::Trying).unwrap();
        for refused in [swarm.apply("os"), swarm.advance(UpgradeProgress::Trying)] {
            assert!(refused.unwrap_err().contains("an upgrade is in progress"));
        }
    }

    #[test]
    fn a_board_is_named_until_it_has_the_packages_that_it_has_missed() {
        use UpgradeProgress::{Upgraded, Waiting};
        let mut swarm = Swarm::new();
        for (has_packages, first, second, is_named) in [
            (true, Upgraded, Waiting, false),
            (false, Upgraded, Upgraded, true),
            (false, Upgraded, Upgraded, true),
            (true, Waiting, Waiting, false),
            (false, Upgraded, Upgraded, true),
            (true, Upgraded, Upgraded, false),
            (false, Upgraded, Upgraded, false),
        ] {
            let mut update = OsUpdate::default();
            update.release.packages = has_packages.then(ReleaseArchive::default);
            let start = OsRequest::Start(Box::new(update));
            swarm.request(Request::Os(Box::new(start))).unwrap();
            let advance = OsRequest::Advance {
                version: swarm.state.record_version::<OsUpdate>(""),
                nodes: [("pi".into(), first), ("off".into(), second)].into(),
                excused: BTreeSet::new(),
            };
            swarm.request(Request::Os(Box::new(advance))).unwrap();
            let stored: OsUpdate = swarm.state.record("").unwrap();
            assert_eq!(
                stored.notes_of_missed(&"off".into()).len(),
                usize::from(is_named)
            );
            assert!(stored.notes_of_missed(&"pi".into()).is_empty());
        }
    }

    #[test]
    fn an_old_stick_is_refused_also_after_a_directory() {
        let mut swarm = Swarm::new();
        for (name, is_taken) in [
            ("os.9.skep", true),
            ("os.2.skep", false),
            ("os", true),
            ("os.2.skep", false),
            ("os.10.skep", true),
            ("os.9.skep", false),
        ] {
            assert_eq!(swarm.apply(name).is_ok(), is_taken, "{name}");
        }
    }

    #[test]
    fn the_same_stick_starts_again_only_after_a_failure() {
        let mut swarm = Swarm::new();
        swarm.apply("os.1.skep").unwrap();
        let first = swarm.rollout_id();
        for (progress, starts_again) in [
            (UpgradeProgress::Trying, false),
            (UpgradeProgress::Upgraded, false),
            (UpgradeProgress::Failed("no room".into()), true),
        ] {
            swarm.advance(progress).unwrap();
            swarm.apply("os.1.skep").unwrap();
            assert_eq!(swarm.rollout_id() != first, starts_again);
        }
    }
}
