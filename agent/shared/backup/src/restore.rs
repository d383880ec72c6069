//! Sends a backup of version 3 to a node, for the client and for a founder's card.
//!
//! Invariant: the node creates the volumes and the swarm only after the last section has been read.

use crate::sections::{Index, Section, SectionReader};
use crate::stream::FrameReader;
use serde::de::DeserializeOwned;
use skep_bundle::route::Transport;
use skep_types::backup::{
    BEGIN_PATH, CANCEL_PATH, FINISH_PATH, RESTORE_PATH, RestoreReport, RestoreSession, STAGE_PATH,
    VOLUME_LIST_BYTES_MAX,
};
use skep_types::bundle::Cause;
use skep_types::image::ProgressMessage;
use skep_units::percent_encode;
use std::io::{self, BufRead as _, BufReader, Cursor, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Maximum size of a response, which has a sentence or two for each volume.
const RESPONSE_BYTES_MAX: u64 = 4 * VOLUME_LIST_BYTES_MAX as u64;

/// A sentence for the user.
pub enum Event {
    /// What the restore does next.
    Step(String),
    /// What became of a volume.
    Note(String),
    Warning(String),
}

pub struct Restore<'a> {
    pub node: &'a dyn Transport,
    /// The file's name, for errors.
    pub path: &'a str,
    /// The JSON of `POST /swarm/init`, or nothing.
    pub init: &'a str,
    pub skips_images: bool,
    pub skips_volumes: bool,
    pub show: &'a dyn Fn(Event),
}

/// The file, which a request reads on a thread of its own.
type Shared<R> = Arc<Mutex<SectionReader<R>>>;

/// The current section as a request's body.
struct Body<R> {
    sections: Shared<R>,
    /// A request's thread may outlive it, and must not read the next section.
    is_closed: Arc<AtomicBool>,
}

impl<R: Read> Read for Body<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut sections = lock(&self.sections);
        if self.is_closed.load(Ordering::SeqCst) {
            Err(io::ErrorKind::BrokenPipe.into())
        } else {
            sections.read(buffer)
        }
    }
}

/// Lets several requests send the state without a copy of it.
#[derive(Clone)]
struct SharedState {
    bytes: Arc<Vec<u8>>,
}

impl AsRef<[u8]> for SharedState {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn lock<R>(sections: &Shared<R>) -> MutexGuard<'_, SectionReader<R>> {
    sections.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Restore<'_> {
    /// Restores the decrypted `state` with the sections in `from`, and returns the node's ID.
    pub fn run<R: Read + Send + 'static>(
        &self,
        state: Vec<u8>,
        from: FrameReader<R>,
    ) -> Result<String, String> {
        let opened = SectionReader::open(from);
        let (sections, index) = opened.map_err(|error| self.unreadable(&error))?;
        let sections = Arc::new(Mutex::new(sections));
        let init = percent_encode(self.init);
        if self.skips_volumes {
            if index.has_images && !self.skips_images {
                self.send_sections(&sections, &index, &RestoreSession::default())?;
            }
            return self.call(&format!("{RESTORE_PATH}?init={init}"), Cursor::new(state));
        }
        let mut list = serde_json::to_vec(&index.volumes).map_err(|error| error.to_string())?;
        list.push(b'\n');
        let state = SharedState {
            bytes: Arc::new(state),
        };
        let body = || Cursor::new(list.clone()).chain(Cursor::new(state.clone()));
        self.step("Asking which of the swarm's nodes are left".into());
        let session: RestoreSession = self.call(&format!("{BEGIN_PATH}?init={init}"), body())?;
        let id = percent_encode(&session.id);
        let finished = self
            .send_sections(&sections, &index, &session)
            .and_then(|()| {
                self.step("Creating the volumes and the swarm".into());
                self.call(&format!("{FINISH_PATH}?session={id}&init={init}"), body())
            });
        let report: RestoreReport = finished.inspect_err(|_| {
            // If this fails too, the node's next restore or start frees the space.
            let cancel = format!("{CANCEL_PATH}?session={id}");
            let _ = self.node.post(&cancel, Box::new(io::empty()));
        })?;
        let notes = report.notes.into_iter().map(Event::Note);
        let warnings = report.warnings.into_iter().map(Event::Warning);
        notes.chain(warnings).for_each(self.show);
        Ok(report.node_id)
    }

    fn send_sections<R: Read + Send + 'static>(
        &self,
        sections: &Shared<R>,
        index: &Index,
        session: &RestoreSession,
    ) -> Result<(), String> {
        loop {
            let next = lock(sections).next_section();
            match next.map_err(|error| self.unreadable(&error))? {
                None => return Ok(()),
                // The images are last, so damage to them does not stop this restore.
                Some(Section::Images) if self.skips_images => return Ok(()),
                Some(Section::Images) => {
                    self.step("Loading the backup's images".into());
                    let loaded = self.send(sections, |body| load_images(self.node, body));
                    loaded.map_err(|reason| {
                        format!("failed to load the images: {reason}; --skip-images restores the swarm without them")
                    })?;
                }
                Some(Section::Recording(numbers)) => {
                    self.send_volumes(sections, index, session, &numbers, false)?;
                }
                Some(Section::Tar(number)) => {
                    self.send_volumes(sections, index, session, &[number], true)?;
                }
            }
        }
    }

    fn send_volumes<R: Read + Send + 'static>(
        &self,
        sections: &Shared<R>,
        index: &Index,
        session: &RestoreSession,
        numbers: &[usize],
        is_tar: bool,
    ) -> Result<(), String> {
        let id = percent_encode(&session.id);
        let mut uri = format!("{STAGE_PATH}?session={id}&tar={is_tar}");
        let mut names = Vec::new();
        let mut is_wanted = false;
        for number in numbers {
            let damaged = || self.unreadable(&io::ErrorKind::InvalidData.into());
            let volume = index.volumes.get(*number).ok_or_else(damaged)?;
            names.push(format!("{} of {}", volume.name, volume.hostname));
            if session.wanted.contains(number) {
                is_wanted = true;
                uri += &format!("&volume={number}:{}", percent_encode(&volume.name));
            }
        }
        if !is_wanted {
            self.step(format!("Skipping {}", names.join(", ")));
            return Ok(());
        }
        self.step(format!("Restoring {}", names.join(", ")));
        self.send(sections, |body| {
            let response = self.node.post(&uri, body);
            response.map(drop).map_err(|failure| failure.message)
        })
    }

    /// Gives the current section to `request`, and reads what that leaves of it.
    fn send<R: Read + Send + 'static>(
        &self,
        sections: &Shared<R>,
        request: impl FnOnce(Box<dyn Read + Send>) -> Result<(), String>,
    ) -> Result<(), String> {
        let is_closed = Arc::new(AtomicBool::new(false));
        let sent = request(Box::new(Body {
            sections: sections.clone(),
            is_closed: is_closed.clone(),
        }));
        is_closed.store(true, Ordering::SeqCst);
        // Only the section's end tells whether the node or the file is at fault.
        match lock(sections).skip_rest() {
            Ok(true) => sent,
            // The node's report names the volumes that it did not get.
            Ok(false) => Ok(()),
            Err(error) => Err(self.unreadable(&error)),
        }
    }

    fn call<T: DeserializeOwned>(
        &self,
        uri: &str,
        body: impl Read + Send + 'static,
    ) -> Result<T, String> {
        let response = self.node.post(uri, Box::new(body));
        let response = response.map_err(|failure| match failure.cause {
            Cause::Unsupported => format!(
                "{}: a restore with volumes needs an admin's access to a newer skep: upgrade the node, or add --skip-volumes",
                failure.message
            ),
            _ => failure.message,
        })?;
        serde_json::from_reader(BufReader::new(response.take(RESPONSE_BYTES_MAX)))
            .map_err(|error| format!("invalid response to a restore: {error}"))
    }

    fn step(&self, text: String) {
        (self.show)(Event::Step(text));
    }

    fn unreadable(&self, error: &io::Error) -> String {
        let path = self.path;
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                format!("{path} is truncated or damaged: use another copy")
            }
            _ => format!("read {path}: {error}"),
        }
    }
}

/// Loads an image archive into the node.
pub fn load_images(node: &dyn Transport, archive: Box<dyn Read + Send>) -> Result<(), String> {
    let response = node.post("/images/load?quiet=1", archive);
    for line in BufReader::new(response.map_err(|failure| failure.message)?).lines() {
        let line = line.map_err(|error| error.to_string())?;
        let message: ProgressMessage = serde_json::from_str(&line).unwrap_or_default();
        if !message.error.is_empty() {
            return Err(message.error);
        }
    }
    Ok(())
}
