//! Keeps the archives of an unfinished upgrade or OS update on every manager, and fetches them from there.
//!
//! An archive travels as a blob of the image store, in verified parts that upgrading nodes also pass
//! to each other. The store deletes such blobs when the agent starts, so each manager also keeps the
//! archive as a file.

use super::Upgrader;
use super::binaries::{create_dirs, publish, remove_except};
use skep_base::backoff::Backoff;
use skep_base::damage;
use skep_base::disk::io_error;
use skep_base::error::Result;
use skep_base::threads::unblock;
use skep_control::engine::View;
use skep_images::{Digest, PinnedBlob};
use skep_model::ReleaseArchive;
use skep_model::os::OsUpdate;
use skep_tree::Writeback;
use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Delay before a manager tries again to get an archive. It doubles up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// Returns the versions of the stored rollouts, once this node's state can be trusted to be recent.
fn settled_version(view: View<'_>) -> Option<[u64; 2]> {
    let state = view.state();
    view.is_connected().then(|| {
        [
            state.upgrade_version(),
            state.record_version::<OsUpdate>(""),
        ]
    })
}

fn needed_archives(view: View<'_>) -> Vec<ReleaseArchive> {
    let os_update = view.state().record::<OsUpdate>("");
    let os_rollout = os_update.map(|update| update.rollout);
    let rollouts = view.state().upgrade().into_iter().chain(os_rollout);
    let unfinished = rollouts.filter(|rollout| !rollout.is_over());
    unfinished
        .flat_map(|rollout| rollout.spec.archives)
        .collect()
}

/// Keeps exactly the archives that the stored rollouts need. Never returns.
pub(super) async fn keep(upgrader: Arc<Upgrader>) {
    let engine = &upgrader.engine;
    let dir = upgrader.installer.binaries.archives();
    let mut kept: BTreeMap<Digest, PinnedBlob> = BTreeMap::new();
    let mut handled = None;
    let mut backoff = Backoff::new(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
    loop {
        let changed = engine.wait_for(move |view| {
            let version = settled_version(view).filter(|it| Some(*it) != handled)?;
            Some((version, needed_archives(view)))
        });
        let (version, needed) = changed.await;
        let digests = needed.iter().filter_map(|it| it.digest.parse().ok());
        let digests: Vec<Digest> = digests.collect();
        let unused: Vec<_> = kept.extract_if(.., |it, _| !digests.contains(it)).collect();
        if !unused.is_empty() || dir.exists() {
            let dir = dir.clone();
            let digests = digests.clone();
            unblock(move || {
                drop(unused);
                remove_except(&dir, &digests);
            })
            .await;
        }
        for archive in &needed {
            if let Err(error) = add(&upgrader, &dir, archive, &mut kept).await {
                log::warn!("this manager has no copy of {}: {error}", archive.name);
            }
        }
        if digests.iter().all(|digest| kept.contains_key(digest)) {
            handled = Some(version);
            backoff.reset();
        } else {
            smol::Timer::after(backoff.next_pause()).await;
        }
    }
}

/// Makes sure that an archive is both in `dir` and pinned in the image store.
async fn add(
    upgrader: &Upgrader,
    dir: &Path,
    archive: &ReleaseArchive,
    kept: &mut BTreeMap<Digest, PinnedBlob>,
) -> Result<()> {
    let digest: Digest = archive.digest.parse()?;
    if kept.contains_key(&digest) {
        return Ok(());
    }
    let store = upgrader.images.clone();
    let path = dir.join(digest.hex());
    let file = path.clone();
    let restored = unblock(move || {
        let mut blob = store.pin_blob(digest);
        let written = blob.write(&mut File::open(&file).ok()?);
        if written
            .as_ref()
            .is_err_and(|e| e.kind == skep_images::Kind::Invalid)
        {
            damage::report(&file, "it is fetched again, if another manager has it");
        }
        written.ok()?;
        Some(blob)
    });
    let blob = match restored.await {
        Some(blob) => blob,
        None => {
            let blob = fetch(upgrader, archive).await?;
            let dir = dir.to_owned();
            unblock(move || save(&blob, &dir, &path).map(|()| blob)).await?
        }
    };
    kept.insert(digest, blob);
    Ok(())
}

fn save(blob: &PinnedBlob, dir: &Path, path: &Path) -> Result<()> {
    create_dirs(dir)?;
    let temp = dir.join("new");
    let mut source = blob.open()?;
    let copied = File::create(&temp)
        .map(Arc::new)
        .and_then(|file| Writeback::default().copy(&mut source, &file).map(|_| file));
    let file = copied.map_err(|e| io_error("write", &temp, &e))?;
    publish(&file, &temp, path)?;
    damage::resolve(path, "it was fetched again");
    Ok(())
}

/// Returns an archive in the image store. Fetches it from the managers unless it is there.
pub(crate) async fn fetch(upgrader: &Upgrader, archive: &ReleaseArchive) -> Result<PinnedBlob> {
    let store = upgrader.images.clone();
    let digest = archive.digest.parse()?;
    let blob = unblock(move || store.pin_blob(digest)).await;
    let sharing = &upgrader.image_sharing;
    let fetched = sharing.download_from_managers(digest, archive.size).await;
    unblock(move || fetched.map(|()| blob)).await
}
