//! `commit`: creates an image from a container's changes.
//!
//! Files are streamed to the image store without a temporary copy on disk. A container that is
//! paused for the commit resumes as soon as its files are read, because unpacking and storing them
//! takes much longer on a slow disk.

use super::archive::{Extent, stream};
use super::container::Container;
use super::record::Status;
use super::{Executor, image};
use crate::backend::{ByteStream, EventKind};
use crate::error::{Error, Kind, Result};
use crate::oci;
use skep_control::model::{Config, Labels};
use skep_images::{Digest, ImportOptions, Reference};
use smol::channel::{Sender, bounded};
use smol::future::zip;
use smol::stream::StreamExt as _;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

/// Prefix of the labels that tie a container to a swarm task. They are removed from the image,
/// whose containers will not belong to that task.
const TASK_LABELS: &str = "com.docker.swarm.";

impl Executor {
    /// Creates an image from a container's changes on top of its own image, and returns the image
    /// ID. `config` overrides the container's configuration.
    pub(crate) async fn commit(
        &self,
        wanted: &str,
        mut config: Config,
        pause: bool,
        options: ImportOptions,
    ) -> Result<String> {
        let container = self.find(wanted)?;
        self.know_layers(&container).await?;
        let below = {
            let life = container.life();
            oci::merge(&mut config, &life.record.create.config);
            life.record.image_id.clone()
        };
        let below: Digest = below
            .parse()
            .map_err(|e| Error::internal(format!("image id {below:?}: {e}")))?;
        config
            .labels
            .retain(|label, _| !label.starts_with(TASK_LABELS));
        let config = image::defaults(&config)?;
        let comment = options.message.clone().unwrap_or_default();
        let name = match &options.name {
            None => String::new(),
            Some(name) => name.parse::<Reference>()?.tagged().familiar(),
        };

        let is_held = pause
            && match self.hold(&container).await {
                Ok(()) => true,
                // The container is not running, or is already paused.
                Err(error) if matches!(error.kind, Kind::Conflict | Kind::NotFound) => false,
                Err(error) => return Err(error),
            };
        let (reading, is_read) = bounded(1);
        let (executor, of) = (self.clone(), container.clone());
        let making = crate::threads::unblock(move || {
            let upper = executor.upper_of(&of)?;
            let layer = Layer {
                pieces: stream(upper, "/".into(), PathBuf::new(), Extent::Layer),
                piece: io::Cursor::default(),
                reading: Some(reading),
                of,
            };
            let images = &executor.0.images;
            Ok::<_, Error>(images.commit(layer, &below, config, &options)?.to_string())
        });
        let going_on = async {
            // Nothing is sent: the channel closes after the last byte is read, or on failure.
            let _ = is_read.recv().await;
            if is_held && let Err(error) = self.go_on(&container).await {
                let id = &container.id;
                log::warn!("failed to unpause container {id} after the commit: {error}");
            }
        };
        let made = zip(making, going_on).await.0?;

        if !name.is_empty() {
            let attributes = Labels::from([("name".to_owned(), name.clone())]);
            self.publish(EventKind::Image, "tag", &made, attributes);
        }
        let about = [
            ("comment", comment),
            ("imageID", made.clone()),
            ("imageRef", name),
        ];
        self.tell(&container, "commit", &about);
        Ok(made)
    }
}

/// A reader that streams a layer's tar archive into the image store.
struct Layer {
    pieces: ByteStream,
    piece: io::Cursor<Vec<u8>>,
    /// Dropped when the whole archive has been read.
    reading: Option<Sender<()>>,
    of: Arc<Container>,
}

impl Read for Layer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.piece.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let piece = smol::future::block_on(self.pieces.next());
            // If the container is being removed, some of its files may be missing.
            let status = self.of.life().state.status;
            if matches!(status, Status::Removing | Status::Dead) {
                return Err(io::Error::other("the container was removed meanwhile"));
            }
            let Some(piece) = piece else {
                self.reading = None;
                return Ok(0);
            };
            self.piece = io::Cursor::new(piece.map_err(io::Error::other)?);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::record::{Record, State};
    use super::super::rootfs;
    use super::*;
    use rustix::fs::{CWD, FileType, Mode, XattrFlags};
    use std::fs;
    use std::path::Path;

    fn packed(upper: &Path, status: Status) -> io::Result<Vec<String>> {
        let root = rootfs::of_image(&[upper.to_owned()]).expect("opens");
        let (reading, is_read) = bounded::<()>(1);
        let state = State {
            status,
            ..State::default()
        };
        let of = Container::new(upper.to_owned(), Record::default(), state);
        let mut tar = tar::Archive::new(Layer {
            pieces: stream(root, "/".into(), PathBuf::new(), Extent::Layer),
            piece: io::Cursor::default(),
            reading: Some(reading),
            of: Arc::new(of),
        });
        let mut told = Vec::new();
        for entry in tar.entries()? {
            let entry = entry?;
            let (path, kind) = (entry.path()?, entry.header().entry_type());
            told.push(format!("{} {kind:?} {}", path.display(), entry.size()));
        }
        let mut layer = tar.into_inner();
        io::copy(&mut layer, &mut io::sink())?;
        assert!(is_read.is_closed(), "the container may go on");
        Ok(told)
    }

    /// Needs root to set overlayfs attributes.
    #[test]
    fn overlay_markers_become_layer_whiteouts() {
        crate::require_root();
        let base = std::env::temp_dir().join(format!("skep-commit-{}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        fs::create_dir_all(base.join("new")).expect("makes");
        fs::write(base.join("new/a"), "abc").expect("writes");
        fs::hard_link(base.join("new/a"), base.join("new/b")).expect("links");
        let device = FileType::CharacterDevice;
        rustix::fs::mknodat(CWD, base.join("gone"), device, Mode::empty(), 0).expect("marks");
        // Overlayfs uses one inode for all whiteouts.
        fs::hard_link(base.join("gone"), base.join("new/gone")).expect("links");
        let note = |name: &str, value: &[u8]| {
            rustix::fs::lsetxattr(base.join("new"), name, value, XattrFlags::empty())
                .expect("notes");
        };
        note("trusted.overlay.opaque", b"y");
        let wanted = [
            ".wh.gone Regular 0",
            "new/ Directory 0",
            "new/.wh..wh..opq Regular 0",
            "new/a Regular 3",
            "new/b Link 0",
            "new/.wh.gone Regular 0",
        ];
        assert_eq!(packed(&base, Status::Paused).expect("packs"), wanted);
        let refused = packed(&base, Status::Removing).expect_err("may lack files");
        assert!(refused.to_string().contains("was removed"), "{refused}");

        note("trusted.overlay.redirect", b"/old");
        let refused = packed(&base, Status::Paused).expect_err("a part is missing");
        let refused = refused.to_string();
        assert!(refused.contains("use export"), "{refused}");
        let _ = fs::remove_dir_all(&base);
    }
}
