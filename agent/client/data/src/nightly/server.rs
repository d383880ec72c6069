//! The files of a destination on a WebDAV server or in a bucket.

use backon::BlockingRetryable as _;
use skep_backup::destination::{FILE_BYTES_MAX, Files, read_file};
use skep_http::{FileError, FileServer};
use skep_model::nightly::BACKUPS_DIR;
use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The pauses before a request is repeated, in seconds. The last one repeats.
const RETRY_PAUSES: [u64; 3] = [1, 5, 15];
/// For how long a request is repeated. A server that has never answered may be a slip of the owner's. One that has is
/// waited for nearly as long as a board keeps its recording open.
const FIRST_OUTAGE_MAX: Duration = Duration::from_secs(7);
const OUTAGE_MAX: Duration = Duration::from_secs(480);
const INSUFFICIENT_STORAGE: u16 = 507;

pub(super) struct Server {
    connection: Mutex<Connection>,
}

struct Connection {
    files: FileServer,
    has_answered: bool,
    /// The directories that this client has made.
    made: BTreeSet<String>,
}

impl Server {
    pub(super) fn new(url: &str, proxy: &str) -> Result<Self, String> {
        let files = FileServer::new(url, proxy).map_err(|error| error.message)?;
        Ok(Self {
            connection: Mutex::new(Connection {
                files: files.with_retries(),
                has_answered: false,
                made: BTreeSet::new(),
            }),
        })
    }

    fn connection(&self) -> MutexGuard<'_, Connection> {
        self.connection
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if a bucket has shown that it keeps what is deleted.
    pub(super) fn keeps_versions(&self) -> bool {
        self.connection().files.keeps_versions()
    }

    /// Returns true if the server has reported that the URL's bucket does not exist.
    pub(super) fn lacks_bucket(&self) -> bool {
        self.connection().files.lacks_bucket()
    }

    fn request<T>(
        &self,
        name: &str,
        send: impl Fn(&mut Connection, &str) -> Result<T, FileError>,
    ) -> io::Result<T> {
        let mut connection = self.connection();
        let path = format!("{BACKUPS_DIR}/{name}");
        let deadline = Instant::now()
            + if connection.has_answered {
                OUTAGE_MAX
            } else {
                FIRST_OUTAGE_MAX
            };
        let pauses = RETRY_PAUSES
            .into_iter()
            .chain(std::iter::repeat(RETRY_PAUSES[RETRY_PAUSES.len() - 1]));
        let pauses = pauses
            .map(Duration::from_secs)
            .take_while(move |pause| Instant::now() + *pause < deadline);
        let attempt = || {
            send(&mut connection, &path).map_err(|error| {
                let is_full = connection
                    .files
                    .last_status()
                    .is_some_and(|status| status == INSUFFICIENT_STORAGE);
                io_error(error, is_full)
            })
        };
        let sent = attempt
            .retry(pauses)
            .when(|error| error.kind() == io::ErrorKind::NotConnected)
            .call();
        connection.has_answered |= sent.is_ok();
        sent
    }
}

/// What may pass by itself is `NotConnected`.
fn io_error(error: FileError, is_full: bool) -> io::Error {
    match error {
        error if is_full => io::Error::new(io::ErrorKind::StorageFull, error.into_message()),
        FileError::Unreachable(reason)
        | FileError::Unavailable(reason)
        | FileError::Busy(reason) => io::Error::new(io::ErrorKind::NotConnected, reason),
        FileError::Unauthorized(reason) => io::Error::other(format!(
            "{reason}: give its user and password, as in https://USER:PASSWORD@HOST/PATH"
        )),
        error => io::Error::other(error.into_message()),
    }
}

impl Files for Server {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        self.request(name, |Connection { files, .. }, path| {
            let end = (length < FILE_BYTES_MAX).then_some(offset + length);
            let mut file = match files.get_range(path, offset, end) {
                Err(FileError::NotFound(_)) => return Ok(None),
                file => file?,
            };
            let location = files.location();
            let cut = |error| FileError::Unreachable(format!("{location}/{path}: {error}"));
            // A server that knows no ranges sends the whole file.
            io::copy(
                &mut file.body.by_ref().take(offset - file.offset),
                &mut io::sink(),
            )
            .map_err(cut)?;
            read_file(file.body, length).map(Some).map_err(cut)
        })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.request(name, |connection, path| {
            Ok(connection.files.size_of(path)?.is_some())
        })
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        self.request(name, |Connection { files, made, .. }, path| {
            let parents = path.match_indices('/').map(|(end, _)| &path[..end]);
            let missing: Vec<&str> = parents.filter(|parent| !made.contains(*parent)).collect();
            missing
                .iter()
                .for_each(|directory| files.make_directory(directory));
            files.put_large(path, bytes)?;
            made.extend(missing.into_iter().map(str::to_owned));
            Ok(())
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request(name, |connection, path| connection.files.delete(path))
    }
}
