//! Makes a local restore point: a session whose staged files are a copy of the data itself. Calls block.
//!
//! The copy is made in two rounds to a temporary replica. The first runs beside the containers, so the second
//! has only their last changes to save.

use super::{RestoreStaging, Session};
use crate::lifecycle::volume_recording::{EPOCH, Writers};
use crate::volumes::transfer::data_bytes;
use skep_base::disk;
use skep_base::error::{Error, Result};
use skep_base::files::resolve_symlinks;
use skep_base::mount_check::Mounts;
use skep_model::backup::SavedVolume;
use skep_replica::{Check, Progress, RoundError, Selection, Source, Store, send_round};
use skep_types::backup::{FoundPath, Replacement};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The longest pause of containers that still run, as for a backup.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// One volume or path of a point.
struct Member<'a> {
    number: usize,
    saved: &'a SavedVolume,
    root: PathBuf,
    selection: Selection,
    /// The directory that gets the copy.
    target: PathBuf,
}

impl RestoreStaging {
    /// Copies what it can of the `places` while their containers run.
    pub fn prepare_point(&self, id: &str, places: &[SavedVolume]) -> Result<()> {
        let session = self.point_session(id, places)?;
        let _lock = session.lock()?;
        for members in self.members_by_disk(&session)? {
            match self.copy(&members) {
                // The next round builds on what this one has sent, and usually needs no pause.
                Err(RoundError::PauseTooShort { .. }) | Ok(_) => {}
                Err(error) => return Err(Error::internal(error.to_string())),
            }
        }
        Ok(())
    }

    /// Saves the last changes, and makes the point durable.
    pub fn make_point(&self, id: &str, places: &[SavedVolume]) -> Result<()> {
        let session = self.point_session(id, places)?;
        // The agent has started again since, and the release may have begun to change the data.
        if session.is_held() {
            return Ok(());
        }
        let _lock = session.lock()?;
        for members in self.members_by_disk(&session)? {
            let store = self
                .copy(&members)
                .map_err(|error| Error::internal(error.to_string()))?;
            for Member {
                number,
                saved,
                root,
                selection,
                target,
            } in &members
            {
                store.build_tree(&saved.name, target)?;
                if let Some(identity) =
                    crate::identity::read(root).filter(|_| selection.only.is_none())
                {
                    crate::identity::write(target, &identity)?;
                }
                File::create(session.done_file(*number))?;
            }
            // The copies share their files with the replica, and a return to them must not change that.
            disk::remove_tree(&rounds_dir(&members))?;
            rustix::fs::syncfs(File::open(&members[0].target)?).map_err(std::io::Error::from)?;
        }
        self.hold(id)
    }

    fn point_session(&self, id: &str, places: &[SavedVolume]) -> Result<Session> {
        if let Ok(session) = self.session(id) {
            return Ok(session);
        }
        let mut volumes = Vec::new();
        for saved in places {
            volumes.extend(self.find(saved.clone())?);
        }
        let plan = Replacement {
            volumes: volumes.into_iter().enumerate().collect(),
            replaces_files: true,
            keeps_files: true,
            is_point: true,
            ..Replacement::default()
        };
        self.begin_as(id, &plan)?;
        let session = self.session(id)?;
        for bound in plan.volumes.values().flat_map(|saved| &saved.bound) {
            self.staged_target(&session, bound)?.prepare()?;
        }
        self.members_by_disk(&session)?
            .iter()
            .try_for_each(|members| check_room(members))?;
        Ok(session)
    }

    /// Completes a place with what this node finds there. Returns `None` if that is no data.
    fn find(&self, mut saved: SavedVolume) -> Result<Option<SavedVolume>> {
        let Some(bound) = &mut saved.bound else {
            self.volumes().check_disk()?;
            return Ok(self
                .executor
                .primaries()
                .exists(&saved.name)
                .then_some(saved));
        };
        match self.executor.find_path(&bound.path) {
            FoundPath::File => bound.is_file = true,
            FoundPath::Directory { data_dir, .. } => bound.without.extend(data_dir),
            FoundPath::NoData | FoundPath::Missing => return Ok(None),
            FoundPath::Unavailable(reason) => {
                return Err(Error::conflict(format!("{}: {reason}", bound.path)));
            }
        }
        Ok(Some(saved))
    }

    /// A replica becomes a copy by hard links, so each file system needs one of its own.
    fn members_by_disk<'a>(&self, session: &'a Session) -> Result<Vec<Vec<Member<'a>>>> {
        let mounts = Mounts::read();
        let mut by_disk: BTreeMap<Option<PathBuf>, Vec<Member<'a>>> = BTreeMap::new();
        for (number, saved) in &session.plan.volumes {
            let (root, selection, target) = match &saved.bound {
                Some(bound) => {
                    let (root, selection) = self.executor.files_of(bound)?;
                    (root, selection, self.staged_target(session, bound)?.tree())
                }
                None => {
                    let root = self.volumes().export_source(&saved.name)?;
                    (
                        root,
                        Selection::default(),
                        session.dir.join(number.to_string()),
                    )
                }
            };
            let disk = mounts
                .mount_point_of(&resolve_symlinks(&target))
                .map(Path::to_owned);
            by_disk.entry(disk).or_default().push(Member {
                number: *number,
                saved,
                root,
                selection,
                target,
            });
        }
        Ok(by_disk.into_values().collect())
    }

    /// Sends one round of the members to their replica.
    fn copy(&self, members: &[Member<'_>]) -> std::result::Result<Store, RoundError> {
        let dir = rounds_dir(members);
        fs::create_dir_all(&dir)?;
        let store = Store::open(&dir.join("replicas"))?;
        store.set_keep(
            members
                .iter()
                .map(|member| (member.saved.name.clone(), 0))
                .collect(),
        );
        let source = |member: &Member<'_>| {
            let name = &member.saved.name;
            let state = dir.join(format!("state.{name}"));
            Source::new(name, &member.root, &state, EPOCH).with_selection(member.selection.clone())
        };
        let mut sources: Vec<Source> = members.iter().map(source).collect();
        let all = || members.iter().map(|member| member.saved);
        let names: Vec<String> = all()
            .filter(|saved| saved.bound.is_none())
            .map(|saved| saved.name.clone())
            .collect();
        let paths = all().flat_map(|saved| &saved.bound);
        let mut writers = Writers::new(&self.executor, &names, paths, PAUSE_MAX);
        let (mut sending, mut receiving) = UnixStream::pair()?;
        std::thread::scope(|scope| {
            let store = &store;
            // The sender reports a failure.
            scope.spawn(move || drop(store.receive_round(&mut receiving, &|_, _| Ok(()))));
            let sent = send_round(
                &mut sources,
                &mut sending,
                &mut writers,
                Check::Timestamps,
                &Progress::default(),
            );
            drop(sending);
            sent
        })?;
        Ok(store)
    }
}

fn rounds_dir(members: &[Member<'_>]) -> PathBuf {
    members[0].target.with_file_name("rounds")
}

/// Fails if the copies would take the space that the applications need.
fn check_room(members: &[Member<'_>]) -> Result<()> {
    let mut bytes = 0;
    for Member {
        root, selection, ..
    } in members
    {
        let whole = match &selection.only {
            Some(file) => root.join(file).metadata()?.len(),
            None => data_bytes(root)?,
        };
        let left_out = selection
            .without
            .iter()
            .filter_map(|below| data_bytes(&root.join(below)).ok());
        bytes += whole.saturating_sub(left_out.sum());
    }
    if Store::open(&rounds_dir(members).join("replicas"))?.has_room_for_points(bytes)? {
        return Ok(());
    }
    let titles: Vec<&str> = members.iter().map(|member| member.saved.title()).collect();
    Err(Error::conflict(format!(
        "the disk has no room for a copy of {}, which needs {} MB and a tenth of the disk or 1 GiB free: free space, or \
         name the mounts whose data need not come back in the label skep.no-backup",
        titles.join(", "),
        bytes.div_ceil(1_000_000)
    )))
}
