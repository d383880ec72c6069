//! The stream on which a primary's node has a point made on another node, or reads one.
//!
//! A frame is a 32-bit length and that many bytes. The first one is a [`Request`] as JSON. The
//! reply is the frames of a tar, if one was asked for, then an empty frame, and then one with the
//! error, which is empty after a success.

use super::pipe::Pipe;
use super::sender::Link;
use super::*;
use skep_control::wire::StreamKind;
use skep_executor::StagedFiles;
use skep_model::replication::{PointLabel, PointSource};
use std::io::{self, Read, Write};

const FRAME_BYTES_MAX: usize = 1 << 20;
/// How long a new point waits for a round that is under way. That round's instant is before the
/// release only while the leader still waits.
const ROUND_WAIT: Duration = Duration::from_secs(20);
/// The most streams that a node serves at a time. Each has a thread.
const STREAMS_MAX: usize = 16;

#[derive(Serialize, Deserialize)]
enum Request {
    Add {
        volumes: BTreeSet<String>,
        label: PointLabel,
    },
    Read {
        volume: String,
        point: String,
    },
    /// The reply has a frame with the name of each retired replica, and then that replica's tar
    /// as a reply of its own. An empty name follows the last.
    Retired {
        volume: String,
    },
}

fn write_frame(stream: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(&(bytes.len() as u32).to_le_bytes())?;
    stream.write_all(bytes)
}

fn read_frame(stream: &mut dyn Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other(
            "the other node sent a frame that is too long",
        ));
    }
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).map(|()| bytes)
}

struct ReplyWriter<'a> {
    stream: &'a mut dyn Write,
}

impl Write for ReplyWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let bytes = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        if !bytes.is_empty() {
            write_frame(self.stream, bytes)?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

/// Reads a reply's data, and fails with its error.
struct ReplyReader<'a> {
    stream: &'a mut dyn Read,
    frame: io::Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<'a> ReplyReader<'a> {
    fn new(stream: &'a mut dyn Read) -> Self {
        Self {
            stream,
            frame: io::Cursor::default(),
            has_ended: false,
        }
    }

    /// Reads on to the end, which alone says that all was sound.
    fn finish(mut self) -> io::Result<()> {
        io::copy(&mut self, &mut io::sink()).map(drop)
    }
}

impl Read for ReplyReader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        if self.frame.position() == self.frame.get_ref().len() as u64 && !self.has_ended {
            self.frame = io::Cursor::new(read_frame(self.stream)?);
            if self.frame.get_ref().is_empty() {
                let error = read_frame(self.stream)?;
                if !error.is_empty() {
                    return Err(io::Error::other(String::from_utf8_lossy(&error)));
                }
                self.has_ended = true;
            }
        }
        self.frame.read(bytes)
    }
}

impl Replication {
    /// Serves a stream in the background.
    pub(crate) fn serve_point(&self, from: NodeId, stream: skep_transport::Stream) {
        static STREAMS: Semaphore = Semaphore::new(STREAMS_MAX);
        let Some(permit) = STREAMS.try_acquire() else {
            return;
        };
        let this = self.clone();
        let mut pipe = Pipe::new(stream);
        threads::unblock(move || {
            let served = read_frame(&mut pipe).and_then(|json| {
                this.reply(&from, &serde_json::from_slice(&json)?, &mut pipe)?;
                // The reply would be lost if this side ended the stream first.
                pipe.read(&mut [0])
            });
            if let Err(error) = served {
                log::debug!("a request of node {from} about a restore point: {error}");
            }
            drop(permit);
        })
        .detach();
    }

    /// Blocks.
    fn reply(&self, from: &NodeId, request: &Request, stream: &mut dyn Write) -> io::Result<()> {
        let result = self.perform_request(from, request, &mut ReplyWriter { stream });
        self.wake();
        write_frame(stream, &[])?;
        write_frame(
            stream,
            result
                .err()
                .map(|error| error.message)
                .unwrap_or_default()
                .as_bytes(),
        )?;
        stream.flush()
    }

    fn perform_request(
        &self,
        from: &NodeId,
        request: &Request,
        output: &mut dyn Write,
    ) -> Result<()> {
        let check_primary = |name: &String| {
            let table = lock(&self.shared.table);
            match table.orders.volumes.get(name) {
                Some(record) if record.primary == *from => Ok(()),
                _ => Err(Error::conflict(format!(
                    "the sender is not the primary of volume {name}"
                ))),
            }
        };
        match request {
            Request::Add { volumes, label } => {
                volumes.iter().try_for_each(check_primary)?;
                Ok(self
                    .store()?
                    .add_point(volumes, label, Instant::now() + ROUND_WAIT)?)
            }
            Request::Read { volume, point } => {
                check_primary(volume)?;
                Ok(self.open_point(volume, point)?.write_tar(output)?)
            }
            Request::Retired { volume } => self.send_retired(from, volume, output),
        }
    }

    fn send_retired(&self, to: &NodeId, volume: &str, output: &mut dyn Write) -> Result<()> {
        let handover = lock(&self.shared.table)
            .orders
            .handovers
            .get(volume)
            .cloned();
        if handover.is_none_or(|handover| handover.to != *to) {
            return Err(Error::conflict(format!(
                "the sender is not to take the points of volume {volume}"
            )));
        }
        for store in self.stores() {
            store.send_retired(volume, &mut |dir| {
                write_frame(
                    output,
                    dir.file_name().unwrap_or_default().as_encoded_bytes(),
                )?;
                self.shared
                    .executor
                    .pack_directory(dir, &mut ReplyWriter { stream: output })?;
                // The end of the tar, and no error.
                write_frame(output, &[])?;
                write_frame(output, &[])
            })?;
        }
        Ok(write_frame(output, &[])?)
    }

    /// Copies the retired replicas that the node `from` has of a volume.
    pub(super) async fn fetch_retired(&self, volume: &str, from: &NodeId) -> Result<()> {
        let volume = volume.to_owned();
        let request = Request::Retired {
            volume: volume.clone(),
        };
        let mut pipe = self.open_point_stream(from, &request).await?;
        let this = self.clone();
        threads::unblock(move || {
            let mut reply = ReplyReader::new(&mut pipe);
            let mut copies = Vec::new();
            loop {
                let name = read_frame(&mut reply)?;
                if name.is_empty() {
                    break;
                }
                let mut tar = ReplyReader::new(&mut reply);
                let staged = this.shared.executor.stage_files(&mut tar)?;
                tar.finish()?;
                copies.push((String::from_utf8_lossy(&name).into_owned(), staged));
            }
            reply.finish()?;
            for (name, staged) in copies {
                this.store()?
                    .adopt_retired(&volume, &name, &staged.path())?;
            }
            Ok(())
        })
        .await
    }

    async fn open_point_stream(&self, node: &NodeId, request: &Request) -> Result<Pipe> {
        let to = node.clone();
        let contact = self
            .shared
            .engine
            .view(move |view| view.contact(&to).filter(|_| view.is_up(&to)));
        let both = contact.await.zip(self.shared.endpoint.transport());
        let (contact, transport) =
            both.ok_or_else(|| Error::unavailable("its node is not reachable"))?;
        let mut pipe = Pipe::new(transport.open_stream(&contact, StreamKind::Point).await?);
        let json = serde_json::to_vec(request).map_err(io::Error::other)?;
        threads::unblock(move || {
            write_frame(&mut pipe, &json)?;
            pipe.flush()?;
            Ok(pipe)
        })
        .await
    }

    /// Has the link's replica make its last round a point.
    pub(super) async fn add_point(&self, link: &Link, label: &PointLabel) -> Result<()> {
        let volumes = link.volumes.keys().cloned().collect();
        let label = label.clone();
        if link.is_own {
            let this = self.clone();
            let add = move || {
                Ok(this
                    .own_store()?
                    .add_point(&volumes, &label, Instant::now() + ROUND_WAIT)?)
            };
            return threads::unblock(add).await;
        }
        let request = Request::Add { volumes, label };
        let mut pipe = self.open_point_stream(&link.to, &request).await?;
        Ok(threads::unblock(move || ReplyReader::new(&mut pipe).finish()).await?)
    }

    /// Unpacks a point beside the volumes.
    pub(super) async fn fetch_point(
        &self,
        volume: &str,
        source: &PointSource,
    ) -> Result<StagedFiles> {
        let request = Request::Read {
            volume: volume.to_owned(),
            point: source.point.clone(),
        };
        let own = lock(&self.shared.table).orders.node.clone();
        let mut stream: Box<dyn Read + Send> = if source.holder == own {
            let (reader, mut writer) = io::pipe()?;
            let this = self.clone();
            // It fails only if the reader has.
            threads::unblock(move || drop(this.reply(&own, &request, &mut writer))).detach();
            Box::new(reader)
        } else {
            Box::new(self.open_point_stream(&source.holder, &request).await?)
        };
        let executor = self.shared.executor.clone();
        threads::unblock(move || {
            let mut reader = ReplyReader::new(&mut stream);
            let staged = executor.stage_files(&mut reader)?;
            reader.finish()?;
            Ok(staged)
        })
        .await
    }
}
