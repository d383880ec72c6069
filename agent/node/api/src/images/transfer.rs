//! Image transfer routes: load, save, import and commit.

use super::{announce_tag, blocking_io, platform_param, publish, registry, summary, with_store};
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use skep_backend::{ContainerFiles, Events, Images, SwarmImages};
use skep_base::error::{Error, Result};
use skep_images::{Image, ImportOptions, LoadProgress, LoadedImage, Reference};
use skep_model::Config;
use skep_types::container::IdResponse;
use skep_types::image::{ProgressDetail, ProgressMessage};
use smol::channel::{Receiver, bounded};
use smol::stream::StreamExt;
use std::collections::BTreeMap;
use std::io::Read;
use std::time::{Duration, Instant};

/// Maximum lines queued for a slow client. The load blocks when the queue is full.
const LINES_MAX: usize = 16;
/// Minimum interval between progress lines for one layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of tags that a load sends to the leader at once.
const ANNOUNCEMENTS_MAX: usize = 8;
/// Width of Docker's progress bar, in characters.
const BAR_WIDTH: u64 = 50;

pub(super) async fn load<B: Events + SwarmImages>(call: Call<B>) -> Result<Reply> {
    let quiet = call.query.flag("quiet");
    let node = call.node.clone();
    let body = blocking_io::BodyReader::new(call.into_reader());
    Ok(load_archive(node, body, quiet))
}

/// Loads the images of an archive, and streams the progress.
pub(crate) fn load_archive<B: Events + SwarmImages>(
    node: B,
    archive: impl Read + Send + 'static,
    quiet: bool,
) -> Reply {
    let store = node.images().clone();
    // Like dockerd, report a failed load as a line in the stream. docker-py relies on it.
    stream_lines(move |emit| {
        let mut progress = ProgressThrottle::default();
        let loaded = store.load(archive, &mut |update| {
            if !quiet && let Some(line) = progress.line("Loading layer", &update) {
                emit(line);
            }
        })?;
        report_loaded(&node, &loaded, emit);
        Ok(())
    })
}

/// Reports the loaded images to the client and the swarm, and publishes their `load` events. Blocks.
pub(super) fn report_loaded<B: Events + SwarmImages>(
    node: &B,
    loaded: &[LoadedImage],
    emit: &mut dyn FnMut(ProgressMessage) -> bool,
) {
    for image in loaded {
        let id = image.id.to_string();
        publish(node, "load", &id, image.name.as_deref().unwrap_or(&id));
        for line in loaded_lines(image) {
            emit(line);
        }
    }
    // Together, so that a swarm without a leader costs one timeout.
    let tags = loaded
        .iter()
        .filter_map(|it| Some((it.name.clone()?, it.id.to_string())));
    for tags in Vec::from_iter(tags.collect::<BTreeMap<_, _>>()).chunks(ANNOUNCEMENTS_MAX) {
        let tasks = tags.iter().cloned().map(|(name, id)| {
            let node = node.clone();
            skep_base::threads::spawn(async move { announce_tag(&node, &name, &id).await })
        });
        for task in tasks.collect::<Vec<_>>() {
            if let Some(warning) = smol::future::block_on(task) {
                emit(ProgressMessage::stream(warning + "\n"));
            }
        }
    }
}

/// Returns Docker's output lines for a loaded image.
fn loaded_lines(image: &LoadedImage) -> Vec<ProgressMessage> {
    let Some(name) = &image.name else {
        return vec![ProgressMessage::stream(format!(
            "Loaded image ID: {}\n",
            image.id
        ))];
    };
    let renamed = image.replaced.map(|old| {
        ProgressMessage::stream(format!(
            "The image {name} already exists, renaming the old one with ID {old} to empty string\n"
        ))
    });
    let loaded = ProgressMessage::stream(format!("Loaded image: {name}\n"));
    renamed.into_iter().chain([loaded]).collect()
}

/// Rate-limits progress lines.
#[derive(Default)]
pub(super) struct ProgressThrottle {
    last: Option<(skep_images::Digest, Instant)>,
}

impl ProgressThrottle {
    pub(super) fn line(&mut self, status: &str, update: &LoadProgress) -> Option<ProgressMessage> {
        let is_new = self.last.is_none_or(|(layer, when)| {
            layer != update.layer
                || when.elapsed() >= PROGRESS_INTERVAL
                || update.current >= update.total
        });
        if !is_new {
            return None;
        }
        self.last = Some((update.layer, Instant::now()));
        Some(progress_bar(
            status,
            &update.layer.short(),
            update.current,
            update.total,
        ))
    }
}

/// Returns a progress line with a Docker-style bar.
pub(super) fn progress_bar(status: &str, id: &str, current: u64, total: u64) -> ProgressMessage {
    let divisor = total.max(1);
    let done = (current.min(divisor).saturating_mul(BAR_WIDTH) / divisor) as usize;
    let left = (BAR_WIDTH as usize).saturating_sub(done);
    let head = if left > 0 { ">" } else { "" };
    let bar = format!(
        "{}{head}{}",
        "=".repeat(done),
        " ".repeat(left.saturating_sub(1))
    );
    ProgressMessage {
        progress: format!("[{bar}] {:>8}/{}", format_size(current), format_size(total)),
        progress_detail: Some(ProgressDetail {
            current: Some(current.cast_signed()),
            total: Some(total.cast_signed()),
        }),
        ..ProgressMessage::status_of(id, status)
    }
}

/// Formats a size like Docker, in decimal units with four digits.
fn format_size(bytes: u64) -> String {
    let mut value = bytes as f64;
    for unit in ["B", "kB", "MB", "GB"] {
        if value < 1000.0 {
            let digits = format!("{value:.3}");
            let four: String = digits.chars().take(5).collect();
            let short = four.trim_end_matches('0').trim_end_matches('.');
            let number = if four.contains('.') {
                short
            } else {
                four.as_str()
            };
            return format!("{number}{unit}");
        }
        value /= 1000.0;
    }
    format!("{value:.1}TB")
}

/// Runs `work` on a blocking thread and streams the lines that it emits, followed by its error if
/// it fails. The emit callback returns false once the client has disconnected.
pub(super) fn stream_lines<F>(work: F) -> Reply
where
    F: FnOnce(&mut dyn FnMut(ProgressMessage) -> bool) -> Result<()> + Send + 'static,
{
    response::ndjson(spawn_emitter(work))
}

/// Like [`stream_lines`], but an error before the first line sets the HTTP status.
pub(super) async fn try_stream_lines<F>(work: F) -> Result<Reply>
where
    F: FnOnce(&mut dyn FnMut(ProgressMessage) -> bool) -> Result<()> + Send + 'static,
{
    let mut rest = Box::pin(spawn_emitter(work));
    let first = match rest.next().await {
        None => Vec::new(),
        Some(first) => vec![Ok(first?)],
    };
    Ok(response::ndjson(smol::stream::iter(first).chain(rest)))
}

fn spawn_emitter<F>(work: F) -> Receiver<Result<ProgressMessage>>
where
    F: FnOnce(&mut dyn FnMut(ProgressMessage) -> bool) -> Result<()> + Send + 'static,
{
    let (sender, receiver): (_, Receiver<Result<ProgressMessage>>) = bounded(LINES_MAX);
    skep_base::threads::unblock(move || {
        // A disconnect also ends the request body, so only work that reads no body needs to check
        // the callback's result.
        let result = work(&mut |line| sender.send_blocking(Ok(line)).is_ok());
        if let Err(error) = result {
            drop(sender.send_blocking(Err(error)));
        }
    })
    .detach();
    receiver
}

pub(super) async fn save_one<B: Events + Images>(call: Call<B>) -> Result<Reply> {
    let names = vec![call.param("name").to_owned()];
    save(call, names).await
}

pub(super) async fn save_many<B: Events + Images>(call: Call<B>) -> Result<Reply> {
    let names: Vec<String> = call
        .query
        .all("names")
        .into_iter()
        .map(str::to_owned)
        .collect();
    if names.is_empty() {
        return Err(Error::invalid(
            "names parameter is required: which images to save",
        ));
    }
    save(call, names).await
}

async fn save<B: Events + Images>(call: Call<B>, names: Vec<String>) -> Result<Reply> {
    let platform = platform_param(&call)?;
    // Check for missing images first: the status cannot change once the tar is streaming.
    let references = names.clone();
    let target = platform.clone();
    let images = with_store(&call.node, move |store| {
        let resolve = |name: &String| store.resolve(name, target.as_ref());
        references
            .iter()
            .map(resolve)
            .collect::<skep_images::Result<Vec<Image>>>()
    })
    .await?;
    for (image, name) in images.iter().zip(&names) {
        publish(&call.node, "save", &image.id.to_string(), name);
    }
    let store = call.node.images().clone();
    Ok(response::tar(blocking_io::stream_writes(move |to| {
        Ok(store.save(&names, platform.as_ref(), to)?)
    })))
}

pub(super) async fn create<B: Events + SwarmImages>(call: Call<B>) -> Result<Reply> {
    match (call.query.text("fromImage"), call.query.text("fromSrc")) {
        ("", "") => Err(Error::invalid("either fromImage or fromSrc is required")),
        ("", "-") => import(call).await,
        ("", _) => Err(Error::not_implemented(
            "import from a URL is not supported: fetch the file and import it from \"-\"",
        )),
        _ => registry::pull(call).await,
    }
}

/// Creates an image from a container's changes.
pub(super) async fn commit<B: ContainerFiles + SwarmImages>(mut call: Call<B>) -> Result<Reply> {
    let config: Option<Config> = call.optional_json().await?;
    let query = &call.query;
    let container = query.text("container");
    let pause = query.flag_or("pause", true);
    let options = import_options(&call, "comment");
    let name = options.name.clone();
    let id = call
        .node
        .container_commit(container, config.unwrap_or_default(), pause, options)
        .await?;
    if let Some(name) = name {
        announce_tag(&call.node, &name, &id).await;
    }
    Ok(response::created(&IdResponse { id }))
}

/// Parses the options shared by import and commit. `message` names the message parameter, which
/// commit calls `comment`.
fn import_options<B>(call: &Call<B>, message: &str) -> ImportOptions {
    let query = &call.query;
    let text = |name: &str| Some(query.text(name).to_owned()).filter(|text| !text.is_empty());
    // docker-py sends all lines in one parameter.
    let changes = query.all("changes").into_iter().flat_map(str::lines);
    ImportOptions {
        name: text("repo").map(|repo| summary::join_reference(&repo, query.text("tag"))),
        changes: changes
            .filter(|line| !line.trim().is_empty())
            .map(str::to_owned)
            .collect(),
        message: text(message),
        author: query.text("author").to_owned(),
        platform: None,
    }
}

async fn import<B: Events + SwarmImages>(call: Call<B>) -> Result<Reply> {
    let options = ImportOptions {
        platform: platform_param(&call)?,
        ..import_options(&call, "message")
    };
    let node = call.node.clone();
    let store = node.images().clone();
    let mut body = blocking_io::BodyReader::new(call.into_reader());
    try_stream_lines(move |emit| {
        let id = store
            .import(&mut body as &mut dyn Read, &options)?
            .to_string();
        if let Some(name) = &options.name
            && let Some(warning) = smol::future::block_on(announce_tag(&node, name, &id))
        {
            emit(ProgressMessage::status(warning));
        }
        let name = options.name.and_then(|name| name.parse::<Reference>().ok());
        let name = name.map_or_else(|| id.clone(), |name| name.tagged().familiar());
        publish(&node, "import", &id, &name);
        emit(ProgressMessage::status(id));
        Ok(())
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use skep_images::Digest;

    #[test]
    fn sizes_and_progress_bars_match_docker() {
        assert_eq!(format_size(0), "0B");
        assert_eq!(format_size(512), "512B");
        assert_eq!(format_size(4_530_000), "4.53MB");
        assert_eq!(format_size(123_456_789), "123.4MB");
        let mut progress = ProgressThrottle::default();
        let update = |current| LoadProgress {
            layer: Digest::of(b"x"),
            current,
            total: 100,
        };
        let half = progress.line("", &update(50)).unwrap();
        let text = half.progress;
        assert!(
            text.starts_with("[=========================>                        ]"),
            "{text}"
        );
        assert!(progress.line("", &update(51)).is_none());
        let whole = progress.line("", &update(100)).unwrap();
        assert!(whole.progress.contains(&"=".repeat(50)));
    }

    #[test]
    fn load_output_names_the_image_or_its_id() {
        let id = Digest::of(b"a");
        let old = Digest::of(b"b");
        let named = LoadedImage {
            name: Some("a:1".into()),
            id,
            replaced: Some(old),
        };
        let lines = loaded_lines(&named);
        assert_eq!(lines.len(), 2);
        assert_eq!(json!(lines[1]), json!({"stream": "Loaded image: a:1\n"}));
        let unnamed = LoadedImage {
            name: None,
            id,
            replaced: None,
        };
        assert_eq!(
            json!(loaded_lines(&unnamed)),
            json!([{"stream": format!("Loaded image ID: {id}\n")}])
        );
    }

    #[test]
    fn an_early_failure_is_a_status_and_a_late_one_a_line() {
        let early = smol::future::block_on(try_stream_lines(|_| Err(Error::invalid("no"))));
        assert_eq!(early.err().unwrap().message, "no");
        let late = smol::future::block_on(try_stream_lines(|emit| {
            emit(ProgressMessage::status("a"));
            Err(Error::invalid("no"))
        }));
        assert!(late.is_ok());
    }
}
