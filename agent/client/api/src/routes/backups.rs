//! The routes that make a backup, and that put its data onto a node of a swarm that runs.

use crate::{Client, Query, RequestBody, RequestResult, Response, WholeTar};
use hyper::Method;
use skep_model::NodeId;
use skep_model::backup::{CompleteBackup, SavedVolume};
use skep_model::data_restore::{DataRestore, Handover};
use skep_model::identity::DataCopy;
use skep_types::backup::{
    BACKUP_PATH, BackupAge, DATA_PATH, DATA_RESTORE_PATH, DataPlaces, FoundSource, INVENTORY_PATH,
    Inventory, LATEST_PATH, RECORDING_PATH, REPLACE_BEGIN_PATH, REPLACE_CANCEL_PATH,
    REPLACE_FINISH_PATH, REPLACE_LOOK_PATH, REPLACE_STAGE_PATH, Replacement, RestoreSession,
    SOURCES_PATH, UNCONFIRMED_HEADER,
};
use skep_types::image_copies::{ARCHIVE_PATH, ImageCopies, NEEDED_PATH};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;

/// The swarm's state, unencrypted.
pub struct StateDownload {
    pub body: Response,
    /// A leader has confirmed that it has the latest changes.
    pub is_confirmed: bool,
}

/// The volumes that a node is to take out of one section of a backup.
pub struct StageOptions<'a> {
    pub session: &'a str,
    /// The section is one volume's tar, and no recording.
    pub is_tar: bool,
    /// The number and the name that each has in the backup.
    pub volumes: Vec<(usize, &'a str)>,
}

impl Client {
    pub fn download_swarm_state(&self) -> RequestResult<StateDownload> {
        let body = self.request(Method::GET, BACKUP_PATH, RequestBody::Empty)?;
        let is_confirmed = body.header(UNCONFIRMED_HEADER).is_empty();
        Ok(StateDownload { body, is_confirmed })
    }

    pub fn backup_age(&self) -> RequestResult<BackupAge> {
        self.get_as(LATEST_PATH)
    }

    /// Tells the leader of a complete backup.
    pub fn record_backup(&self, backup: &CompleteBackup) -> RequestResult<()> {
        self.request(Method::POST, LATEST_PATH, RequestBody::json(backup)?)
            .map(drop)
    }

    /// Lists the volumes and paths of all nodes that a backup takes.
    pub fn backup_inventory(&self) -> RequestResult<Inventory> {
        self.get_as(INVENTORY_PATH)
    }

    pub fn data_places(&self) -> RequestResult<DataPlaces> {
        self.get_as(DATA_PATH)
    }

    /// Returns what this node has at the sources of read-only mounts.
    pub fn find_sources(
        &self,
        paths: &BTreeSet<String>,
    ) -> RequestResult<BTreeMap<String, FoundSource>> {
        let query = paths
            .iter()
            .fold(Query::new(), |query, path| query.with("path", path));
        self.get_as(&query.append_to(SOURCES_PATH))
    }

    /// Streams one instant of a node's volumes and paths, in the frames of an export.
    pub fn record_volumes(
        &self,
        node: &NodeId,
        volumes: &[&SavedVolume],
        max_pause_ms: i64,
        basis: Option<skep_model::backup::RecordingBasis>,
    ) -> RequestResult<Response> {
        let mut query = Query::new()
            .with("node", node.as_str())
            .with("maxPauseMs", max_pause_ms.to_string());
        for volume in volumes {
            query = match &volume.bound {
                Some(bound) => query.with("bound", serde_json::json!(bound).to_string()),
                None => query.with("name", &volume.name),
            };
        }
        let path = query.append_to(RECORDING_PATH);
        let Some(basis) = basis else {
            return self.request(Method::GET, &path, RequestBody::Empty);
        };
        let bytes = postcard::to_vec(&basis)
            .map_err(|error| crate::RequestError::local(error.to_string()))?;
        drop(basis);
        self.request(
            Method::POST,
            &path,
            RequestBody::Tar(Box::new(std::io::Cursor::new(bytes))),
        )
    }

    /// Lists the images that services need or would roll back to.
    pub fn backup_images(&self) -> RequestResult<Vec<ImageCopies>> {
        self.get_as(NEEDED_PATH)
    }

    /// Makes the manager fetch one of those from another node, and returns its digest.
    pub fn fetch_backup_image(&self, image: &ImageCopies) -> RequestResult<String> {
        self.post_as(NEEDED_PATH, image)
    }

    pub fn download_backup_images(
        &self,
        digests: &BTreeSet<String>,
    ) -> RequestResult<WholeTar<Response>> {
        self.request(Method::POST, ARCHIVE_PATH, RequestBody::json(digests)?)
            .map(WholeTar::new)
    }

    /// Returns what the node has in the place of these volumes, by their numbers.
    pub fn look_before_replacement(
        &self,
        replacement: &Replacement,
    ) -> RequestResult<BTreeMap<usize, DataCopy>> {
        self.post_as(REPLACE_LOOK_PATH, replacement)
    }

    pub fn hand_over_restore(&self, handover: &Handover) -> RequestResult<()> {
        self.request(
            Method::POST,
            DATA_RESTORE_PATH,
            RequestBody::json(handover)?,
        )
        .map(drop)
    }

    pub fn latest_restore(&self) -> RequestResult<Option<DataRestore>> {
        Ok(self.get_as::<Vec<DataRestore>>(DATA_RESTORE_PATH)?.pop())
    }

    /// Removes the record of a restore that has ended.
    pub fn forget_restore(&self, id: u64) -> RequestResult<()> {
        let query = Query::new().with("id", id.to_string());
        let path = query.append_to(DATA_RESTORE_PATH);
        self.request(Method::DELETE, &path, RequestBody::Empty)
            .map(drop)
    }

    /// Has the node check that it can take these volumes, and ends its earlier session.
    pub fn begin_replacement(&self, replacement: &Replacement) -> RequestResult<RestoreSession> {
        self.post_as(REPLACE_BEGIN_PATH, replacement)
    }

    pub fn stage_replacement(
        &self,
        options: &StageOptions<'_>,
        section: Box<dyn Read + Send>,
    ) -> RequestResult<()> {
        let mut query = Query::new()
            .with("session", options.session)
            .with("tar", options.is_tar.to_string());
        for (number, name) in &options.volumes {
            query = query.with("volume", format!("{number}:{name}"));
        }
        let path = query.append_to(REPLACE_STAGE_PATH);
        self.request(Method::POST, &path, RequestBody::Tar(section))
            .map(drop)
    }

    /// Sends a user's tar for the only volume of a session. `moved` is `FROM:TO`, or empty to take all of it.
    pub fn stage_archive(
        &self,
        session: &str,
        moved: &str,
        archive: Box<dyn Read + Send>,
    ) -> RequestResult<()> {
        let query = Query::new()
            .with("session", session)
            .flag("archive", true)
            .with_nonempty("move", moved);
        let path = query.append_to(REPLACE_STAGE_PATH);
        self.request(Method::POST, &path, RequestBody::Tar(archive))
            .map(drop)
    }

    /// Lets the staged data outlast a power cut, and fails unless the node could put it in place now.
    pub fn hold_replacement(&self, session: &str) -> RequestResult<()> {
        let query = Query::new().flag("check", true).flag("hold", true);
        let path = query
            .with("session", session)
            .append_to(REPLACE_FINISH_PATH);
        self.post_as::<Vec<String>>(&path, &()).map(drop)
    }

    /// Puts the files in place, and returns a sentence about each older copy that the node has kept. The
    /// status is 409 if a container uses them, and 503 while one stops.
    pub fn finish_replacement(&self, session: &str) -> RequestResult<Vec<String>> {
        let query = Query::new().with("session", session);
        self.post_as(&query.append_to(REPLACE_FINISH_PATH), &())
    }

    pub fn cancel_replacement(&self, session: &str) -> RequestResult<()> {
        let query = Query::new().with("session", session);
        let path = query.append_to(REPLACE_CANCEL_PATH);
        self.request(Method::POST, &path, RequestBody::Empty)
            .map(drop)
    }
}
