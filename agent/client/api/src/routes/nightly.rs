//! The routes of the nightly backup: its schedule, and its files on a board.

use crate::{Client, Query, RequestBody, RequestResult, Response};
use hyper::{Method, StatusCode};
use skep_types::nightly::{
    BackupDirectory, DIRECTORY_PATH, FILE_PATH, ImageOutline, OUTLINE_PATH, SCHEDULE_PATH,
    ScheduleChange, ScheduleStatus,
};
use std::io::Cursor;

/// One file among the backups in a directory of the node.
pub struct BackupFilePath<'a> {
    pub directory: &'a str,
    /// The request fails unless the directory's disk is mounted there. Empty for any disk.
    pub disk: &'a str,
    pub name: &'a str,
}

impl BackupFilePath<'_> {
    fn query(&self) -> Query {
        Query::new()
            .with("dir", self.directory)
            .with_nonempty("disk", self.disk)
            .with("name", self.name)
    }
}

impl Client {
    pub fn backup_schedule(&self) -> RequestResult<ScheduleStatus> {
        self.get_as(SCHEDULE_PATH)
    }

    pub fn change_backup_schedule(&self, change: &ScheduleChange) -> RequestResult<ScheduleStatus> {
        self.post_as(SCHEDULE_PATH, change)
    }

    pub fn outline_backup_image(&self, digest: &str) -> RequestResult<ImageOutline> {
        self.get_as(&Query::new().with("name", digest).append_to(OUTLINE_PATH))
    }

    pub fn backup_directory(&self, path: &str) -> RequestResult<BackupDirectory> {
        self.get_as(&Query::new().with("dir", path).append_to(DIRECTORY_PATH))
    }

    pub fn has_backup_file(&self, file: &BackupFilePath<'_>) -> RequestResult<bool> {
        self.get_backup_file(file.query().flag("probe", true))
            .map(|file| file.is_some())
    }

    /// Returns `None` if there is no such file.
    pub fn read_backup_file(
        &self,
        file: &BackupFilePath<'_>,
        offset: u64,
        length: u64,
    ) -> RequestResult<Option<Response>> {
        self.get_backup_file(
            file.query()
                .with("offset", offset.to_string())
                .with("length", length.to_string()),
        )
    }

    fn get_backup_file(&self, query: Query) -> RequestResult<Option<Response>> {
        let response = self.get_stream(&query.append_to(FILE_PATH))?;
        Ok(Some(response).filter(|response| response.inner.status() != StatusCode::NO_CONTENT))
    }

    pub fn write_backup_file(
        &self,
        file: &BackupFilePath<'_>,
        bytes: Vec<u8>,
    ) -> RequestResult<()> {
        let body = RequestBody::Tar(Box::new(Cursor::new(bytes)));
        self.request(Method::POST, &file.query().append_to(FILE_PATH), body)
            .map(drop)
    }

    pub fn remove_backup_file(&self, file: &BackupFilePath<'_>) -> RequestResult<()> {
        self.delete(&file.query().append_to(FILE_PATH)).map(drop)
    }
}
