//! `commit`: creates an image from a container's changes.
//!
//! Files are streamed to the image store without a temporary copy on disk. A container that is
//! paused for the commit resumes as soon as its files are read, because unpacking and storing them
//! takes much longer on a slow disk.

use super::Executor;
use crate::container::Container;
use crate::container::record::Status;
use crate::fs::pack::{ArchiveScope, tar_stream};
use crate::image;
use skep_backend::{ByteStream, EventKind};
use skep_base::error::{Error, Kind, Result};
use skep_images::{Digest, ImportOptions, Reference};
use skep_model::{Config, Labels};
use smol::channel::{Sender, bounded};
use smol::future::zip;
use smol::stream::StreamExt as _;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;

/// Prefix of the labels that tie a container to a swarm task. They are removed from the image,
/// whose containers will not belong to that task.
const TASK_LABEL_PREFIX: &str = "com.docker.swarm.";

impl Executor {
    /// Creates an image from a container's changes on top of its own image, and returns the image
    /// ID. `config` overrides the container's configuration.
    pub async fn commit(
        &self,
        name_or_id: &str,
        mut config: Config,
        pause: bool,
        options: ImportOptions,
    ) -> Result<String> {
        let container = self.inner.containers.find(name_or_id)?;
        self.inner.images.load_layers(&container).await?;
        let parent = {
            let inner = container.lock();
            skep_oci::merge(&mut config, &inner.record.create.config);
            inner.record.image_id.clone()
        };
        let parent: Digest = parent
            .parse()
            .map_err(|e| Error::internal(format!("image id {parent:?}: {e}")))?;
        config
            .labels
            .retain(|label, _| !label.starts_with(TASK_LABEL_PREFIX));
        let config = image::to_image_config(&config)?;
        let comment = options.message.clone().unwrap_or_default();
        let name = match &options.name {
            None => String::new(),
            Some(name) => name.parse::<Reference>()?.tagged().familiar(),
        };

        let is_paused = pause
            && match self.pause_temporarily(&container).await {
                Ok(()) => true,
                // The container is not running, or is already paused.
                Err(error) if matches!(error.kind, Kind::Conflict | Kind::NotFound) => false,
                Err(error) => return Err(error),
            };
        let (done_tx, done_rx) = bounded(1);
        let executor = self.clone();
        let source = container.clone();
        let import = skep_base::threads::unblock(move || {
            let upper = executor.inner.fs.open_upper(&source)?;
            let layer = LayerReader {
                stream: tar_stream(upper, "/".into(), PathBuf::new(), ArchiveScope::Layer),
                buffer: io::Cursor::default(),
                done_tx: Some(done_tx),
                container: source,
            };
            executor
                .inner
                .images
                .commit(layer, &parent, config, &options)
        });
        let resume = async {
            // Nothing is sent: the channel closes after the last byte is read, or on failure.
            let _ = done_rx.recv().await;
            if is_paused && let Err(error) = self.end_temporary_pause(&container).await {
                let id = &container.id;
                log::warn!("failed to unpause container {id} after the commit: {error}");
            }
        };
        let image_id = zip(import, resume).await.0?;

        let events = &self.inner.events;
        if !name.is_empty() {
            let attributes = Labels::from([("name".to_owned(), name.clone())]);
            events.publish(EventKind::Image, "tag", &image_id, attributes);
        }
        let details = [
            ("comment", comment),
            ("imageID", image_id.clone()),
            ("imageRef", name),
        ];
        events.emit(&container, "commit", &details);
        Ok(image_id)
    }
}

/// A reader that streams a layer's tar archive into the image store.
struct LayerReader {
    stream: ByteStream,
    buffer: io::Cursor<Vec<u8>>,
    /// Dropped when the whole archive has been read.
    done_tx: Option<Sender<()>>,
    container: Arc<Container>,
}

impl Read for LayerReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            let count = self.buffer.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }
            let chunk = smol::future::block_on(self.stream.next());
            // If the container is being removed, some of its files may be missing.
            let status = self.container.lock().state.status;
            if matches!(status, Status::Removing | Status::Dead) {
                return Err(io::Error::other("the container was removed meanwhile"));
            }
            let Some(chunk) = chunk else {
                self.done_tx = None;
                return Ok(0);
            };
            self.buffer = io::Cursor::new(chunk.map_err(io::Error::other)?);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container::record::{Record, State};
    use crate::fs::rootfs;
    use rustix::fs::{CWD, FileType, Mode, XattrFlags};
    use std::fs;
    use std::path::Path;

    fn archive_entries(upper: &Path, status: Status) -> io::Result<Vec<String>> {
        let root = rootfs::open_image(&[upper.to_owned()]).expect("opens");
        let (done_tx, done_rx) = bounded::<()>(1);
        let state = State {
            status,
            ..State::default()
        };
        let source = Container::new(upper.to_owned(), Record::default(), state);
        let mut tar = tar::Archive::new(LayerReader {
            stream: tar_stream(root, "/".into(), PathBuf::new(), ArchiveScope::Layer),
            buffer: io::Cursor::default(),
            done_tx: Some(done_tx),
            container: Arc::new(source),
        });
        let mut entries = Vec::new();
        for entry in tar.entries()? {
            let entry = entry?;
            let path = entry.path()?;
            let kind = entry.header().entry_type();
            entries.push(format!("{} {kind:?} {}", path.display(), entry.size()));
        }
        let mut layer = tar.into_inner();
        io::copy(&mut layer, &mut io::sink())?;
        assert!(done_rx.is_closed(), "the container can be unpaused");
        Ok(entries)
    }

    /// Needs root to set overlayfs attributes.
    #[test]
    #[ignore = "needs root"]
    fn overlay_markers_become_layer_whiteouts() {
        skep_compat::require_root();
        let base = std::env::temp_dir().join(format!("skep-commit-{}", std::process::id()));
        let _ = fs::remove_dir_all(&base);
        fs::create_dir_all(base.join("new")).expect("makes");
        fs::write(base.join("new/a"), "abc").expect("writes");
        fs::hard_link(base.join("new/a"), base.join("new/b")).expect("links");
        let device = FileType::CharacterDevice;
        rustix::fs::mknodat(CWD, base.join("gone"), device, Mode::empty(), 0).expect("marks");
        // Overlayfs uses one inode for all whiteouts.
        fs::hard_link(base.join("gone"), base.join("new/gone")).expect("links");
        let set_xattr = |name: &str, value: &[u8]| {
            rustix::fs::lsetxattr(base.join("new"), name, value, XattrFlags::empty())
                .expect("notes");
        };
        set_xattr("trusted.overlay.opaque", b"y");
        let expected = [
            ".wh.gone Regular 0",
            "new/ Directory 0",
            "new/.wh..wh..opq Regular 0",
            "new/a Regular 3",
            "new/b Link 0",
            "new/.wh.gone Regular 0",
        ];
        assert_eq!(
            archive_entries(&base, Status::Paused).expect("packs"),
            expected
        );
        let error = archive_entries(&base, Status::Removing).expect_err("may lack files");
        assert!(error.to_string().contains("was removed"), "{error}");

        set_xattr("trusted.overlay.redirect", b"/old");
        let error = archive_entries(&base, Status::Paused).expect_err("a part is missing");
        let error = error.to_string();
        assert!(error.contains("use export"), "{error}");
        let _ = fs::remove_dir_all(&base);
    }
}
