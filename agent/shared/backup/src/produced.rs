//! Reads what a function writes.

use std::io::{self, BufWriter, Cursor, Read, Write};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

const ITEM_BYTES: usize = 256 << 10;
const ITEMS_AHEAD: usize = 4;

type Produce = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;
type Item = io::Result<Vec<u8>>;

/// The function runs on a thread that the first read starts, so unread content is never produced.
pub(crate) struct Produced {
    produce: Option<Produce>,
    items: Option<Receiver<Item>>,
    item: Cursor<Vec<u8>>,
    /// Every later read fails too, whichever thread met the error first.
    failure: Option<io::Error>,
}

struct ItemWriter {
    items: SyncSender<Item>,
}

impl Write for ItemWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.items.send(Ok(bytes.to_vec()));
        sent.map(|()| bytes.len())
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Produced {
    pub(crate) fn by(
        produce: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
    ) -> Self {
        Self {
            produce: Some(Box::new(produce)),
            items: None,
            item: Cursor::default(),
            failure: None,
        }
    }

    fn start(produce: Produce) -> Receiver<Item> {
        let (items, received) = sync_channel(ITEMS_AHEAD);
        std::thread::spawn(move || {
            let mut to = BufWriter::with_capacity(
                ITEM_BYTES,
                ItemWriter {
                    items: items.clone(),
                },
            );
            let written = produce(&mut to).and_then(|()| to.flush());
            drop(to.into_parts());
            if let Err(error) = written {
                // The reader may be gone.
                let _ = items.send(Err(error));
            }
        });
        received
    }
}

impl Read for Produced {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(produce) = self.produce.take() {
            self.items = Some(Self::start(produce));
        }
        while self.item.position() == self.item.get_ref().len() as u64 {
            if let Some(failure) = &self.failure {
                return Err(io::Error::new(failure.kind(), failure.to_string()));
            }
            match self.items.as_ref().and_then(|items| items.recv().ok()) {
                Some(Ok(bytes)) => self.item = Cursor::new(bytes),
                Some(Err(error)) => self.failure = Some(error),
                None => return Ok(0),
            }
        }
        self.item.read(buffer)
    }
}
