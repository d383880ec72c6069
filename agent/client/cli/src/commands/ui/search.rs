//! Reads the whole of a service's logs for the lines of one text, task and period.
//!
//! Invariant: memory is bounded however long the logs are, and a result that lacks lines says so.

use super::logs::{Line, Reader, Selection};
use super::model::NANOS_PER_MILLI;
use super::reply::{self, Refusal, Reply};
use super::upstream::{REQUEST_TIMEOUT, reason, within};
use hyper::header::{CONTENT_DISPOSITION, HeaderValue};
use hyper::http::request::Parts;
use serde_json::json;
use skep_client::RequestResult;
use skep_model::WallTime;
use std::collections::VecDeque;

/// The matches that a page gets.
const MATCHES_MAX: usize = 1000;
/// The lines that the report of a crash has.
const LAST_LINES: u64 = 10;

struct Search {
    reader: Reader,
    /// In lower case.
    text: String,
}

pub(super) async fn respond(
    mut reader: Reader,
    head: &Parts,
    is_download: bool,
) -> Result<Reply, Refusal> {
    let selection = Selection {
        task: reply::parameter(head, "task"),
        since: reply::number(head, "since")?,
        until: reply::number(head, "until")?,
        tail: None,
    };
    let name = within(REQUEST_TIMEOUT, reader.open(Some(selection))).await?;
    let text = reply::parameter(head, "text")
        .unwrap_or_default()
        .to_lowercase();
    let search = Search { reader, text };
    Ok(if is_download {
        search.download(&name)
    } else {
        search.list(reply::number(head, "since")?.is_some()).await
    })
}

/// Answers with the last lines of `task`, or with null if there is no such task.
pub(super) async fn last_lines(mut reader: Reader, task: Option<String>) -> Result<Reply, Refusal> {
    if task.is_none() {
        return Ok(reply::json(&json!(null)));
    }
    let selection = Selection {
        task,
        tail: Some(LAST_LINES),
        ..Selection::default()
    };
    within(REQUEST_TIMEOUT, reader.open(Some(selection))).await?;
    let text = String::new();
    Ok(Search { reader, text }.list(false).await)
}

impl Search {
    async fn next(&mut self) -> RequestResult<Option<Line>> {
        loop {
            match within(REQUEST_TIMEOUT, self.reader.next()).await? {
                Some(line) if !line.text.to_lowercase().contains(&self.text) => {}
                found => return Ok(found),
            }
        }
    }

    async fn list(mut self, keeps_first: bool) -> Reply {
        let mut lines = VecDeque::new();
        let mut matches = 0;
        let note = loop {
            match self.next().await {
                Ok(Some(line)) => lines.push_back(line.shortened()),
                Ok(None) => break String::new(),
                Err(error) => break reason(&error).to_owned(),
            }
            matches += 1;
            if matches > MATCHES_MAX {
                lines.remove(if keeps_first { MATCHES_MAX } else { 0 });
            }
        };
        reply::json(&json!({"lines": lines, "matches": matches, "note": note}))
    }

    fn download(self, service: &str) -> Reply {
        let lines = smol::stream::unfold(Some(self), |search| async {
            let mut search = search?;
            Some(match search.next().await.transpose()? {
                Ok(it) => {
                    let time = WallTime(it.time.saturating_mul(NANOS_PER_MILLI));
                    let line = format!("{time} {}@{} | {}\n", it.task, it.node, it.text);
                    (line.into(), Some(search))
                }
                Err(error) => (format!("INCOMPLETE: {}\n", reason(&error)).into(), None),
            })
        });
        let mut reply = reply::stream(reply::TEXT, lines);
        reply
            .headers_mut()
            .insert(CONTENT_DISPOSITION, attachment(service));
        reply
    }
}

fn attachment(service: &str) -> HeaderValue {
    let name = service.replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_");
    let value = HeaderValue::from_str(&format!("attachment; filename=\"{name}.log\""));
    value.unwrap_or(HeaderValue::from_static("attachment"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn no_name_escapes_from_the_header() {
        let header = super::attachment("../a-1\"\r\nX: é.exe");
        assert_eq!(header, r#"attachment; filename="___a-1___X____exe.log""#);
    }
}
