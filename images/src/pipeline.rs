//! Processes a stream on two cores. One thread reads it, which includes whatever the reader
//! inflates or hashes, and the other consumes it. If the system refuses a thread, the caller's
//! thread does both.

use crate::error::Result;
use crate::limits::COPY_BUFFER_BYTES;
use std::{
    io::{self, BufRead, Cursor, Read},
    panic::resume_unwind,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread,
};

/// Maximum number of blocks in memory: one for each thread, and one between them.
const BLOCKS_MAX: usize = 3;

type Consumer<'a> = dyn FnMut(&[u8]) -> Result<()> + Send + 'a;

/// Passes the stream to `consume` in order, and stops at the first error of either. `consume` runs
/// on a second thread, except for the first block.
pub(crate) fn for_each_block(reader: &mut dyn Read, consume: &mut Consumer<'_>) -> Result<()> {
    let mut block = vec![0; COPY_BUFFER_BYTES];
    loop {
        fill(reader, &mut block)?;
        consume(&block)?;
        if is_last(&block) {
            return Ok(());
        }
        let (sender, mut receiver) = channel();
        let consume = &mut *consume;
        let work = move || {
            while receiver.next_block()? {
                consume(receiver.block.get_ref())?;
            }
            Ok(())
        };
        let result = thread::scope(|scope| {
            let consumer = builder().spawn_scoped(scope, work).ok()?;
            sender.send_all(reader, std::mem::take(&mut block));
            Some(consumer.join().unwrap_or_else(|panic| resume_unwind(panic)))
        });
        if let Some(result) = result {
            return result;
        }
    }
}

/// Calls `consume` with the stream, which a second thread reads ahead.
pub(crate) fn read_ahead<T>(
    reader: &mut (dyn Read + Send),
    consume: impl FnOnce(&mut dyn Read) -> T,
) -> T {
    let (sender, mut receiver) = channel();
    let work = || sender.send_all(reader, vec![0; COPY_BUFFER_BYTES]);
    let result = thread::scope(move |scope| match builder().spawn_scoped(scope, work) {
        Ok(_) => Ok(consume(&mut receiver)),
        Err(_) => Err(consume),
    });
    result.unwrap_or_else(|consume| consume(reader))
}

fn builder() -> thread::Builder {
    thread::Builder::new().name("blocks".into())
}

fn channel() -> (BlockSender, BlockReceiver) {
    let (to_receiver, filled) = sync_channel(BLOCKS_MAX);
    let (to_sender, emptied) = sync_channel(BLOCKS_MAX);
    let sender = BlockSender {
        to_receiver,
        emptied,
    };
    let receiver = BlockReceiver {
        filled,
        to_sender,
        block: Cursor::default(),
    };
    (sender, receiver)
}

struct BlockSender {
    to_receiver: SyncSender<io::Result<Vec<u8>>>,
    /// The blocks that the receiver is done with.
    emptied: Receiver<Vec<u8>>,
}

impl BlockSender {
    /// Sends the stream up to its end or its first error, unless the receiver is dropped first.
    /// `buffer` is the memory for the first block.
    fn send_all(self, reader: &mut dyn Read, buffer: Vec<u8>) {
        let more = (1..BLOCKS_MAX).map(|_| vec![0; COPY_BUFFER_BYTES]);
        for mut block in [buffer].into_iter().chain(more).chain(&self.emptied) {
            let result = fill(reader, &mut block);
            let has_ended = is_last(&block);
            if !block.is_empty() && self.to_receiver.send(Ok(block)).is_err() {
                return;
            }
            if let Err(error) = result {
                let _ = self.to_receiver.send(Err(error));
            }
            if has_ended {
                return;
            }
        }
    }
}

struct BlockReceiver {
    filled: Receiver<io::Result<Vec<u8>>>,
    to_sender: SyncSender<Vec<u8>>,
    block: Cursor<Vec<u8>>,
}

impl BlockReceiver {
    /// Replaces `block` with the next one. Returns false at the end of the stream.
    fn next_block(&mut self) -> io::Result<bool> {
        let used = std::mem::take(&mut self.block).into_inner();
        if !is_last(&used) {
            // The sender may have finished.
            let _ = self.to_sender.send(used);
        }
        let Ok(next) = self.filled.recv() else {
            return Ok(false);
        };
        self.block = Cursor::new(next?);
        Ok(true)
    }
}

impl Read for BlockReceiver {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.block.fill_buf()?.is_empty() {
            self.next_block()?;
        }
        self.block.read(buf)
    }
}

/// Fills `block`, or shortens it to the bytes read if the stream ends or fails.
fn fill(reader: &mut dyn Read, block: &mut Vec<u8>) -> io::Result<()> {
    let mut count = 0;
    while count < block.len() {
        match reader.read(block.get_mut(count..).unwrap_or_default()) {
            Ok(read @ 1..) => count += read,
            end => {
                block.truncate(count);
                return end.map(drop);
            }
        }
    }
    Ok(())
}

fn is_last(block: &[u8]) -> bool {
    block.len() < COPY_BUFFER_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    struct FailingReader;

    impl Read for FailingReader {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("unplugged"))
        }
    }

    #[test]
    fn passes_every_byte_in_order() {
        const BLOCK: usize = COPY_BUFFER_BYTES;
        for length in [0, 1, BLOCK - 1, BLOCK, BLOCK + 1, 9 * BLOCK, 9 * BLOCK + 7] {
            let bytes: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            // The first read is short.
            let (head, tail) = bytes.split_at(length.min(100));
            let mut seen = Vec::new();
            let result = for_each_block(&mut head.chain(tail), &mut |block| {
                seen.extend_from_slice(block);
                Ok(())
            });
            assert_eq!(result, Ok(()));
            assert!(seen == bytes, "{length} bytes");
            seen.clear();
            read_ahead(&mut head.chain(tail), |ahead| ahead.read_to_end(&mut seen)).unwrap();
            assert!(seen == bytes, "{length} bytes, read ahead");
        }
    }

    #[test]
    fn a_consumer_that_stops_ends_an_endless_stream() {
        for failing in [1, 2, 9] {
            let mut count = 0;
            let result = for_each_block(&mut io::repeat(0), &mut |_| {
                count += 1;
                if count == failing {
                    Err(Error::internal("full"))
                } else {
                    Ok(())
                }
            });
            assert_eq!((result, count), (Err(Error::internal("full")), failing));
        }
        read_ahead(&mut io::repeat(0), |ahead| ahead.read_exact(&mut [0; 9])).unwrap();
    }

    #[test]
    fn reports_an_error_of_the_reader() {
        for length in [0, 5 * COPY_BUFFER_BYTES as u64, 1_000_001] {
            let mut reader = io::repeat(0).take(length).chain(FailingReader);
            let result = for_each_block(&mut reader, &mut |_| Ok(()));
            assert_eq!(result, Err(Error::internal("unplugged")));
            let mut reader = io::repeat(0).take(length).chain(FailingReader);
            let mut seen = Vec::new();
            let result = read_ahead(&mut reader, |ahead| ahead.read_to_end(&mut seen));
            assert_eq!(result.unwrap_err().to_string(), "unplugged");
            assert_eq!(seen.len() as u64, length);
        }
    }
}
