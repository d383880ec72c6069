//! Opens a backup of any version as its state and a series of sections.

use crate::file::Sealed;
use crate::sections::{Index, Section, SectionReader, Sections};
use crate::stream::{Frames, Rest, read_state};
use skep_bundle::passphrase::Passphrase;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A backup that has been read up to what needs its passphrase.
pub struct Locked {
    path: String,
    file: Vec<u8>,
    rest: Rest,
    from: Box<dyn Read + Send>,
    /// The archive of the images, if `from` lacks their section.
    images: Option<Box<dyn Read + Send>>,
}

pub struct Opened {
    pub state: Vec<u8>,
    /// It was made with volumes, even if there were none.
    pub has_volumes: bool,
    pub index: Index,
    pub sections: SharedSections,
}

impl Locked {
    /// Checks all that needs no passphrase. `path` names the file in errors.
    pub fn read(path: &str, mut from: Box<dyn Read + Send>) -> Result<Self, String> {
        let (file, rest) = read_state(&mut from).map_err(|error| unreadable(path, &error))?;
        Sealed::parse(&file).map_err(|why| format!("{path} {why}"))?;
        Ok(Self {
            path: path.to_owned(),
            file,
            rest,
            from,
            images: None,
        })
    }

    /// Adds the images that a destination keeps apart from the backup.
    #[must_use]
    pub fn with_images(self, archive: Box<dyn Read + Send>) -> Self {
        Self {
            images: Some(archive),
            ..self
        }
    }

    /// Returns true if more than the state follows.
    pub fn has_sections(&self) -> bool {
        self.rest != Rest::Nothing
    }

    pub fn open(mut self, passphrase: &Passphrase) -> Result<Opened, String> {
        let path = &self.path;
        let unreadable = |error: io::Error| unreadable(path, &error);
        let sealed = Sealed::parse(&self.file).map_err(|why| format!("{path} {why}"))?;
        let (state, form) = passphrase.unlock(|form| sealed.open(form))?;
        let mut index = Index::default();
        let sections: Box<dyn Sections> = if self.rest == Rest::Nothing {
            Box::new(OnlyImages::default())
        } else {
            let frames = Frames::open(&mut self.from, &self.file, form).map_err(unreadable)?;
            let frames = frames.reader(self.from);
            if self.rest == Rest::Images {
                index.has_images = true;
                Box::new(OnlyImages {
                    next: Some(Box::new(frames)),
                    ..OnlyImages::default()
                })
            } else {
                let (sections, listed) = SectionReader::open(frames).map_err(unreadable)?;
                index = listed;
                Box::new(Chained {
                    current: Box::new(sections),
                    images: self.images.filter(|_| index.has_images),
                })
            }
        };
        Ok(Opened {
            state,
            has_volumes: self.rest == Rest::Sections,
            index,
            sections: SharedSections::new(path, sections),
        })
    }
}

/// The sections of version 3, and then the images that were kept apart.
struct Chained {
    current: Box<dyn Sections>,
    images: Option<Box<dyn Read + Send>>,
}

impl Read for Chained {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.current.read(buffer)
    }
}

impl Sections for Chained {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        let next = self.current.next_section()?;
        if next.is_some() || self.images.is_none() {
            return Ok(next);
        }
        self.current = Box::new(OnlyImages {
            next: self.images.take(),
            ..OnlyImages::default()
        });
        self.current.next_section()
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        self.current.skip_rest()
    }
}

/// The sections of version 2, or without frames those of version 1.
#[derive(Default)]
struct OnlyImages {
    next: Option<Box<dyn Read + Send>>,
    current: Option<Box<dyn Read + Send>>,
    /// Every later read fails too, whichever thread met the error first.
    failure: Option<io::ErrorKind>,
}

impl Read for OnlyImages {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(kind) = self.failure {
            return Err(kind.into());
        }
        let read = self
            .current
            .as_mut()
            .map_or(Ok(0), |frames| frames.read(buffer));
        read.inspect_err(|error| self.failure = Some(error.kind()))
    }
}

impl Sections for OnlyImages {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        self.skip_rest()?;
        self.current = self.next.take();
        Ok(self.current.as_ref().map(|_| Section::Images))
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        io::copy(self, &mut io::sink()).map(|_| true)
    }
}

type Shared = Arc<Mutex<Box<dyn Sections>>>;

/// Sections that a request can read on a thread of its own.
pub struct SharedSections {
    path: String,
    sections: Shared,
}

/// The current section as a request's body.
struct Body {
    sections: Shared,
    /// A request's thread may outlive it, and must not read the next section.
    is_closed: Arc<AtomicBool>,
}

impl Read for Body {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut sections = lock(&self.sections);
        if self.is_closed.load(Ordering::SeqCst) {
            Err(io::ErrorKind::BrokenPipe.into())
        } else {
            sections.read(buffer)
        }
    }
}

fn lock(sections: &Shared) -> MutexGuard<'_, Box<dyn Sections>> {
    sections.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedSections {
    pub fn new(path: &str, sections: Box<dyn Sections>) -> Self {
        Self {
            path: path.to_owned(),
            sections: Arc::new(Mutex::new(sections)),
        }
    }

    /// Skips to the next section. Returns `None` at the end of a complete backup.
    pub fn next_section(&self, index: &Index) -> Result<Option<Section>, String> {
        let next = lock(&self.sections).next_section();
        let next = next.map_err(|error| unreadable(&self.path, &error))?;
        let mut numbers = next.iter().flat_map(Section::numbers);
        if numbers.any(|number| *number >= index.volumes.len()) {
            return Err(unreadable(&self.path, &io::ErrorKind::InvalidData.into()));
        }
        Ok(next)
    }

    /// Gives the current section to `consume`, and reads what that leaves of it. Returns `None` if
    /// the backup's writer has abandoned the section.
    pub fn consume<T>(
        &self,
        consume: impl FnOnce(Box<dyn Read + Send>) -> Result<T, String>,
    ) -> Result<Option<T>, String> {
        let is_closed = Arc::new(AtomicBool::new(false));
        let consumed = consume(Box::new(Body {
            sections: self.sections.clone(),
            is_closed: is_closed.clone(),
        }));
        is_closed.store(true, Ordering::SeqCst);
        // Only the section's end shows whether the consumer or the file is at fault.
        match lock(&self.sections).skip_rest() {
            Ok(true) => consumed.map(Some),
            Ok(false) => Ok(None),
            Err(error) => Err(unreadable(&self.path, &error)),
        }
    }

    /// Returns true if the current section has failed because of what is stored, so that no further attempt would help.
    pub fn is_damaged(&self) -> bool {
        let rest = lock(&self.sections).skip_rest();
        rest.is_err_and(|error| {
            matches!(
                error.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof
            )
        })
    }
}

pub fn unreadable(path: &str, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::InvalidData if error.get_ref().is_some() => {
            format!("{path} is damaged: {error}: use another backup")
        }
        io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
            format!("{path} is truncated or damaged: use another copy")
        }
        _ => format!("read {path}: {error}"),
    }
}
