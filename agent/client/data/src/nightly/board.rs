//! The files of a destination on a board's disk, which every client reaches through a manager.

use skep_backup::destination::{Directory, Files, read_file};
use skep_client::routes::nightly::BackupFilePath;
use skep_client::{Client, RequestError};
use skep_console::exit::CliResult;
use skep_console::text::printable;
use skep_types::nightly::BackupDirectory;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

/// A disk that takes longer for one file hangs, as the mount of a NAS that is gone does. That may last for days.
const FILE_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs a request that may never return. Its thread ends with the process then.
fn in_time<T: Send + 'static>(
    request: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let (sender, result) = mpsc::channel();
    std::thread::spawn(move || sender.send(request()).is_ok());
    result.recv_timeout(FILE_TIMEOUT).map_err(|_| hung())?
}

fn hung() -> io::Error {
    let seconds = FILE_TIMEOUT.as_secs();
    io::Error::new(
        io::ErrorKind::TimedOut,
        format!("the disk has not answered for {seconds} seconds: check its cable, or its server"),
    )
}

fn describe(client: &Arc<Client>, path: &str) -> io::Result<BackupDirectory> {
    let client = client.clone();
    let path = path.to_owned();
    in_time(move || client.backup_directory(&path).map_err(failed))
}

/// Splits `/PATH` or `BOARD:/PATH`. The board of the first is empty.
pub(super) fn split(operand: &str) -> Option<(&str, &str)> {
    if operand.starts_with('/') {
        return Some(("", operand));
    }
    let (board, path) = operand.split_once(':')?;
    // One letter is a drive of Windows.
    (board.len() > 1 && !board.contains('/') && path.starts_with('/')).then_some((board, path))
}

pub(super) struct BoardFiles {
    client: Arc<Client>,
    /// A request has not returned, so the next one would only wait as long.
    is_hung: AtomicBool,
    /// It is used in place of the agent, if this process runs on that board.
    local: Option<Arc<Directory>>,
    pub(super) board: String,
    pub(super) directory: BackupDirectory,
}

impl BoardFiles {
    /// Finds the one board to whose directory `objection` has none. A `board` that is empty is any.
    pub(super) fn find(
        client: &Client,
        board: &str,
        path: &str,
        objection: impl Fn(&BackupDirectory) -> Option<String>,
    ) -> CliResult<Self> {
        let mut found = Vec::new();
        let mut reasons = Vec::new();
        for (board, client) in boards(client, board)? {
            let client = Arc::new(client);
            let directory = describe(&client, path).map_err(|error| error.to_string());
            let checked = directory.and_then(|directory| match objection(&directory) {
                Some(reason) => Err(reason),
                None => Ok(directory),
            });
            match checked {
                Ok(directory) => found.push(Self {
                    client,
                    is_hung: AtomicBool::new(false),
                    local: None,
                    board,
                    directory,
                }),
                Err(reason) => reasons.push(printable(&format!("{board}: {reason}")).to_string()),
            }
        }
        if let [first, second, ..] = &found[..] {
            let first = printable(&first.board);
            let second = printable(&second.board);
            return Err(format!(
                "both {first} and {second} have {path}: name the board, as in {first}:{path}"
            )
            .into());
        }
        found.pop().ok_or_else(|| reasons.join("\n").into())
    }

    /// Requests the directory's current state from the node.
    pub(super) fn describe(&self) -> io::Result<BackupDirectory> {
        describe(&self.client, &self.directory.path)
    }

    /// Spares each byte two passes through the agent. `own` must be the agent that has started this process.
    pub(super) fn directly_if_local(mut self, own: &Client) -> CliResult<Self> {
        if own.info()?.swarm.node_id == self.client.info()?.swarm.node_id {
            let BackupDirectory { path, disk, .. } = self.directory.clone();
            let pinned = in_time(move || pin(&path, &disk))?;
            // The disk may have gone before it was pinned.
            let is_there = self.describe()?.disk == self.directory.disk;
            self.local = pinned.filter(|_| is_there).map(Arc::new);
        }
        Ok(self)
    }

    fn request<T: Send + 'static>(
        &self,
        name: &str,
        send: impl FnOnce(&dyn Files, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        if self.is_hung.load(Ordering::Relaxed) {
            return Err(hung());
        }
        let files: Arc<dyn Files> = match &self.local {
            Some(local) => local.clone(),
            None => Arc::new(ThroughAgent {
                client: self.client.clone(),
                directory: self.directory.clone(),
            }),
        };
        let name = name.to_owned();
        in_time(move || send(&*files, &name)).inspect_err(|error| {
            self.is_hung
                .fetch_or(error.kind() == io::ErrorKind::TimedOut, Ordering::Relaxed);
        })
    }
}

/// Returns `None` if the directory is not on a separately mounted disk.
#[cfg(target_os = "linux")]
fn pin(path: &str, disk: &str) -> io::Result<Option<Directory>> {
    let pinned = (!disk.is_empty()).then(|| Directory::pinned(path.as_ref(), disk.as_ref()));
    pinned.transpose()
}

#[cfg(not(target_os = "linux"))]
fn pin(_: &str, _: &str) -> io::Result<Option<Directory>> {
    Ok(None)
}

/// Returns the name of each board to ask, and a client of it.
fn boards(client: &Client, board: &str) -> CliResult<Vec<(String, Client)>> {
    let board = client.node().filter(|_| board.is_empty()).unwrap_or(board);
    let client = client.on_node(None);
    if !board.is_empty() {
        let on_board = client.on_node(Some(board));
        let info = on_board.info()?;
        return Ok(vec![(info.name, on_board)]);
    }
    let nodes = skep_deploy::swarm::nodes(&client)?;
    // A board with a new card has joined no fleet yet, so only that board can have the disk.
    if nodes.is_empty() {
        return Ok(vec![(client.info()?.name, client)]);
    }
    let each = nodes.into_iter().map(|node| {
        let on_board = client.on_node(Some(node.id.as_str()));
        (node.description.hostname, on_board)
    });
    Ok(each.collect())
}

fn failed(error: RequestError) -> io::Error {
    const INSUFFICIENT_STORAGE: u16 = 507;
    let kind = match error.status {
        Some(INSUFFICIENT_STORAGE) => io::ErrorKind::StorageFull,
        _ => io::ErrorKind::Other,
    };
    io::Error::new(kind, error.message)
}

impl Files for BoardFiles {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        self.request(name, move |files, name| {
            files.get_part(name, offset, length)
        })
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.request(name, |files, name| files.has(name))
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let bytes = bytes.to_vec();
        self.request(name, move |files, name| files.put(name, &bytes))
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.request(name, |files, name| files.delete(name))
    }
}

struct ThroughAgent {
    client: Arc<Client>,
    directory: BackupDirectory,
}

impl ThroughAgent {
    fn path<'a>(&'a self, name: &'a str) -> BackupFilePath<'a> {
        BackupFilePath {
            directory: &self.directory.path,
            disk: &self.directory.disk,
            name,
        }
    }
}

impl Files for ThroughAgent {
    fn get_part(&self, name: &str, offset: u64, length: u64) -> io::Result<Option<Vec<u8>>> {
        let response = self
            .client
            .read_backup_file(&self.path(name), offset, length);
        response
            .map_err(failed)?
            .map(|response| read_file(response, length))
            .transpose()
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        self.client
            .has_backup_file(&self.path(name))
            .map_err(failed)
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let written = self
            .client
            .write_backup_file(&self.path(name), bytes.to_vec());
        written.map_err(failed)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.client
            .remove_backup_file(&self.path(name))
            .map_err(failed)
    }
}
