//! The routes that give a node the volumes of a backup: with the swarm on a node that is in none, or
//! in place of its own while its swarm runs.

use super::backup::parse_restore;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use crate::images::blocking_io::BodyReader;
use skep_backend::{
    Backups, Finish, MovedDirectory, RestoreWithVolumes, UploadFormat, VolumeUpload,
};
use skep_base::error::{Error, Result};
use skep_control::state::BACKUP_BYTES_MAX;
use skep_types::backup::{
    BEGIN_PATH, CANCEL_PATH, FINISH_PATH, REPLACE_BEGIN_PATH, REPLACE_CANCEL_PATH,
    REPLACE_FETCH_PATH, REPLACE_FINISH_PATH, REPLACE_LOOK_PATH, REPLACE_STAGE_PATH, Replacement,
    RestoreReport, RestoreSession, SOURCES_PATH, STAGE_PATH, VOLUME_LIST_BYTES_MAX,
};
use std::collections::BTreeMap;
use std::path::{Component, Path};

pub(super) fn routes<B: Backups>(router: &mut Router<B>) {
    router.post(BEGIN_PATH, begin);
    router.post(STAGE_PATH, stage);
    router.post(FINISH_PATH, finish);
    router.post(CANCEL_PATH, cancel);
    router.post(REPLACE_LOOK_PATH, look);
    router.post(REPLACE_BEGIN_PATH, begin_replacement);
    router.post(REPLACE_STAGE_PATH, stage);
    router.post(REPLACE_FETCH_PATH, fetch);
    router.post(REPLACE_FINISH_PATH, finish_replacement);
    router.post(REPLACE_CANCEL_PATH, cancel);
    router.get(SOURCES_PATH, find_sources);
}

async fn find_sources<B: Backups>(call: Call<B>) -> Result<Reply> {
    let paths = call.query.all_owned("path");
    Ok(response::json(&call.node.find_sources(paths).await))
}

async fn begin<B: Backups>(mut call: Call<B>) -> Result<Reply> {
    let restore = read_restore(&mut call).await?;
    let node = call.node;
    let progress = uninterrupted(async move { node.begin_restore(restore).await }).await?;
    Ok(response::json(&RestoreSession {
        id: progress.session,
        wanted: progress.plan.names.into_keys().collect(),
    }))
}

async fn stage<B: Backups>(call: Call<B>) -> Result<Reply> {
    let mut names = BTreeMap::new();
    for text in call.query.all("volume") {
        let invalid = || Error::invalid(format!("invalid volume {text:?}: use NUMBER:NAME"));
        let (number, name) = text.split_once(':').ok_or_else(invalid)?;
        names.insert(number.parse().map_err(|_| invalid())?, name.to_owned());
    }
    let node = call.node.clone();
    let session = call.query.text("session").to_owned();
    let format = if call.query.flag("archive") {
        UploadFormat::Archive {
            moved: parse_move(call.query.text("move"))?,
        }
    } else if call.query.flag("tar") {
        UploadFormat::Tar
    } else {
        UploadFormat::Recording
    };
    let upload = VolumeUpload {
        names,
        format,
        data: Box::new(BodyReader::for_file(call.into_reader())),
    };
    node.stage_volumes(&session, upload).await?;
    Ok(response::no_content())
}

async fn finish<B: Backups>(mut call: Call<B>) -> Result<Reply> {
    let restore = read_restore(&mut call).await?;
    let session = call.query.text("session").to_owned();
    let node = call.node;
    let finished = uninterrupted(async move { node.finish_restore(&session, restore).await });
    let progress = finished.await?;
    Ok(response::json(&RestoreReport {
        node_id: progress.node.to_string(),
        notes: progress.plan.notes,
        warnings: progress.plan.warnings,
    }))
}

async fn read_replacement<B>(call: &mut Call<B>) -> Result<Replacement> {
    let body = call.bytes(VOLUME_LIST_BYTES_MAX).await?;
    serde_json::from_slice(&body)
        .map_err(|error| Error::invalid(format!("invalid list of volumes: {error}")))
}

async fn look<B: Backups>(mut call: Call<B>) -> Result<Reply> {
    let replacement = read_replacement(&mut call).await?;
    let copies = call.node.look_before_replacement(replacement).await?;
    Ok(response::json(&copies))
}

async fn begin_replacement<B: Backups>(mut call: Call<B>) -> Result<Reply> {
    let replacement = read_replacement(&mut call).await?;
    Ok(response::json(&RestoreSession {
        wanted: replacement.volumes.keys().copied().collect(),
        id: call.node.begin_replacement(replacement).await?,
    }))
}

async fn fetch<B: Backups>(mut call: Call<B>) -> Result<Reply> {
    let body = call.bytes(VOLUME_LIST_BYTES_MAX).await?;
    let points = serde_json::from_slice(&body)
        .map_err(|error| Error::invalid(format!("invalid list of points: {error}")))?;
    let is_staged = call
        .node
        .stage_points(call.query.text("session"), points)
        .await?;
    Ok(response::json(&is_staged))
}

async fn finish_replacement<B: Backups>(call: Call<B>) -> Result<Reply> {
    let session = call.query.text("session").to_owned();
    let finish = if call.query.flag("check") {
        Finish::Check
    } else if call.query.flag("keep") {
        Finish::ExchangeAndKeep
    } else {
        Finish::Exchange
    };
    let holds = call.query.flag("hold");
    let node = call.node;
    if holds {
        node.hold_replacement(&session).await?;
    }
    let finished = uninterrupted(async move { node.finish_replacement(&session, finish).await });
    Ok(response::json(&finished.await?))
}

async fn cancel<B: Backups>(call: Call<B>) -> Result<Reply> {
    call.node.cancel_restore(call.query.text("session")).await?;
    Ok(response::no_content())
}

async fn read_restore<B>(call: &mut Call<B>) -> Result<RestoreWithVolumes> {
    let body = call.bytes(VOLUME_LIST_BYTES_MAX + BACKUP_BYTES_MAX).await?;
    let mut parts = body.splitn(2, |byte| *byte == b'\n');
    let list = parts.next().unwrap_or_default();
    let state = parts.next().unwrap_or_default();
    if list.len() > VOLUME_LIST_BYTES_MAX {
        return Err(Error::invalid("the backup's list of volumes is too long"));
    }
    Ok(RestoreWithVolumes {
        volumes: serde_json::from_slice(list)
            .map_err(|error| Error::invalid(format!("invalid list of volumes: {error}")))?,
        swarm: parse_restore(call.query.text("init"), state)?,
    })
}

/// Runs a step to its end, also if the client disconnects.
async fn uninterrupted<T: Send + 'static>(
    step: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    let (sender, result) = smol::channel::bounded(1);
    skep_base::threads::spawn(async move { drop(sender.try_send(step.await)) }).detach();
    let lost = |_| Error::internal("the restore ended without a result: see the agent's log");
    result.recv().await.map_err(lost)?
}

/// Parses `FROM:TO`.
fn parse_move(text: &str) -> Result<Option<MovedDirectory>> {
    if text.is_empty() {
        return Ok(None);
    }
    let relative = |text: &str| {
        let parts = Path::new(text)
            .components()
            .filter(|part| *part != Component::CurDir);
        let is_plain = parts
            .clone()
            .all(|part| matches!(part, Component::Normal(_)));
        (is_plain && !text.is_empty()).then(|| parts.collect())
    };
    let moved = text.split_once(':').and_then(|(from, to)| {
        Some(MovedDirectory {
            from: relative(from)?,
            to: relative(to)?,
        })
    });
    let invalid = || {
        Error::invalid(format!(
            "invalid move {text:?}: write FROM:TO with relative paths, and . for the top"
        ))
    };
    moved.map(Some).ok_or_else(invalid)
}
