//! The files of a destination on a board's disk, which every client reaches through a manager.

use skep_backup::destination::{Files, read_file};
use skep_client::routes::nightly::BackupFilePath;
use skep_client::{Client, RequestError};
use skep_console::exit::CliResult;
use skep_console::text::printable;
use skep_types::nightly::BackupDirectory;
use std::io;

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
    client: Client,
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
            let directory = client.backup_directory(path).map_err(|error| error.message);
            let checked = directory.and_then(|directory| match objection(&directory) {
                Some(reason) => Err(reason),
                None => Ok(directory),
            });
            match checked {
                Ok(directory) => found.push(Self {
                    client,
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

    fn file<'a>(&'a self, name: &'a str) -> BackupFilePath<'a> {
        BackupFilePath {
            directory: &self.directory.path,
            disk: &self.directory.disk,
            name,
        }
    }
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
    io::Error::other(error.message)
}

impl Files for BoardFiles {
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>> {
        let file = self.client.read_backup_file(&self.file(name), false);
        file.map_err(failed)?.map(read_file).transpose()
    }

    fn has(&self, name: &str) -> io::Result<bool> {
        let file = self.client.read_backup_file(&self.file(name), true);
        Ok(file.map_err(failed)?.is_some())
    }

    fn put(&self, name: &str, bytes: &[u8]) -> io::Result<()> {
        let written = self.client.write_backup_file(&self.file(name), bytes);
        written.map_err(failed)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        let removed = self.client.remove_backup_file(&self.file(name));
        removed.map_err(failed)
    }
}
