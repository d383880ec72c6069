//! The files of a destination on a WebDAV server or in a bucket.

use backon::BlockingRetryable as _;
use skep_backup::destination::{Files, read_file};
use skep_http::{FileError, FileServer};
use skep_model::nightly::BACKUPS_DIR;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// The pauses before a request is repeated, so that a short outage does not cost the whole night.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(5)];

pub(super) struct Server {
    files: Mutex<FileServer>,
    /// The directory of a series that this client has made.
    made: Mutex<String>,
}

impl Server {
    pub(super) fn new(url: &str, proxy: &str) -> Result<Self, String> {
        let files = FileServer::new(url, proxy).map_err(|error| error.message)?;
        Ok(Self {
            files: Mutex::new(files.with_retries()),
            made: Mutex::default(),
        })
    }

    fn request<T>(
        &self,
        name: &str,
        send: impl Fn(&FileServer, &str) -> Result<T, FileError>,
    ) -> io::Result<T> {
        let files = self.files.lock().unwrap_or_else(PoisonError::into_inner);
        let path = format!("{BACKUPS_DIR}/{name}");
        let may_pass = |error: &FileError| {
            matches!(
                error,
                FileError::Unreachable(_) | FileError::Unavailable(_) | FileError::Busy(_)
            )
        };
        let sent = (|| send(&files, &path))
            .retry(RETRY_PAUSES.into_iter())
            .when(may_pass);
        sent.call().map_err(|error| match error {
            FileError::Unauthorized(reason) => io::Error::other(format!(
                "{reason}: give its user and password, as in https://USER:PASSWORD@HOST/PATH"
            )),
            error => io::Error::other(error.into_message()),
        })
    }
}

impl Files for Server {
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        self.request(name, |files, path| {
            let file = match files.get_from(path, 0) {
                Err(FileError::NotFound(_)) => return Ok(None),
                file => file?,
            };
            let location = files.location();
            let cut = |error| FileError::Unreachable(format!("{location}/{path}: {error}"));
            read_file(file.body).map(Some).map_err(cut)
        })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.request(name, |files, path| Ok(files.size_of(path)?.is_some()))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.request(name, |files, path| {
            let (series, _) = path.rsplit_once('/').unwrap_or_default();
            let mut made = self.made.lock().unwrap_or_else(PoisonError::into_inner);
            if *made != series {
                files.make_directory(BACKUPS_DIR);
                files.make_directory(series);
            }
            files.put_large(path, bytes)?;
            series.clone_into(&mut made);
            Ok(())
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request(name, FileServer::delete)
    }
}
