//! `GET /images/json` and the image section of `system df`.

use super::{summary, with_store};
use crate::http::filters::Filters;
use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::time;
use regex::Regex;
use skep_backend::Images;
use skep_base::error::{Error, Result};
use skep_images::{Image, ImageSummary, Reference, Store};
use skep_model::WallTime;
use skep_types::system::DiskUsage;

const FILTERS: &[&str] = &[
    "before",
    "dangling",
    "label",
    "label!",
    "reference",
    "since",
    "until",
];

pub(super) async fn list<B: Images>(call: Call<B>) -> Result<Reply> {
    let filters = call.filters(FILTERS)?;
    let shared = call.query.flag("shared-size");
    let version = call.version;
    let filter = ImageFilter::parse(&filters)?;
    let images = with_store(&call.node, move |store| {
        let bounds = filter.bounds(store, &filters)?;
        let mut summaries = Vec::new();
        for summary in store.list()? {
            if let Some(tags) = filter.tags(&summary.image, &filters, bounds) {
                summaries.push(summary::summary_body(
                    &summary, &tags, shared, None, version,
                ));
            }
        }
        Ok(summaries)
    })
    .await?;
    Ok(response::json(&images))
}

/// The filters that need parsing.
struct ImageFilter {
    dangling: Option<bool>,
    until: Option<WallTime>,
    patterns: Vec<Regex>,
}

/// Creation times of the images named in the `before` and `since` filters.
#[derive(Clone, Copy, Default)]
struct TimeBounds {
    before: Option<WallTime>,
    since: Option<WallTime>,
}

impl ImageFilter {
    fn parse(filters: &Filters) -> Result<Self> {
        let until = match filters.values("until") {
            [] => None,
            [one, ..] => Some(time::parse_until(one, time::now())?),
        };
        let patterns = filters
            .values("reference")
            .iter()
            .map(|text| compile_glob(text));
        Ok(Self {
            dangling: filters.flag("dangling")?,
            until,
            patterns: patterns.collect::<Result<_>>()?,
        })
    }

    fn bounds(&self, store: &Store, filters: &Filters) -> skep_images::Result<TimeBounds> {
        let created_at = |key: &str| match filters.values(key).first() {
            None => Ok(None),
            Some(name) => store
                .resolve(name, None)
                .map(|image| Some(summary::created_at(&image))),
        };
        Ok(TimeBounds {
            before: created_at("before")?,
            since: created_at("since")?,
        })
    }

    /// Returns the tags to show for an image, or `None` if it is filtered out.
    fn tags(&self, image: &Image, filters: &Filters, bounds: TimeBounds) -> Option<Vec<String>> {
        let created = summary::created_at(image);
        let labels = &image.config.config.labels;
        let is_match = self
            .dangling
            .is_none_or(|d| d == image.repo_tags.is_empty())
            && self.until.is_none_or(|until| created < until)
            && bounds.before.is_none_or(|before| created < before)
            && bounds.since.is_none_or(|since| created > since)
            && filters.matches_labels("label", labels)
            && filters.excludes_labels("label!", labels);
        if !is_match {
            return None;
        }
        if self.patterns.is_empty() {
            return Some(image.repo_tags.clone());
        }
        let matching = |name: &&String| self.matches(name);
        let tags: Vec<String> = image.repo_tags.iter().filter(matching).cloned().collect();
        (!tags.is_empty()).then_some(tags)
    }

    fn matches(&self, name: &str) -> bool {
        let repository = name
            .parse::<Reference>()
            .map_or(String::new(), |name| name.familiar_repository());
        self.patterns
            .iter()
            .any(|p| p.is_match(name) || p.is_match(&repository))
    }
}

/// Compiles a pattern with the syntax of Go's `path.Match`, which Docker uses for names. A valid
/// reference is first converted to its familiar form.
fn compile_glob(text: &str) -> Result<Regex> {
    let familiar = text.parse::<Reference>().map(|name| name.familiar());
    let text = familiar.as_deref().unwrap_or(text);
    let invalid = || {
        Error::invalid(format!(
            "invalid filter 'reference={text}': syntax error in pattern"
        ))
    };
    let mut pattern = String::from("^");
    let mut chars = text.chars();
    while let Some(ch) = chars.next() {
        match ch {
            '*' => pattern += "[^/]*",
            '?' => pattern += "[^/]",
            '\\' => pattern += &regex::escape(&chars.next().ok_or_else(invalid)?.to_string()),
            '[' => {
                let class: String = chars.by_ref().take_while(|ch| *ch != ']').collect();
                let (not, class) = class
                    .strip_prefix('^')
                    .map_or(("", class.as_str()), |c| ("^", c));
                let class = class.replace(['[', '&', '~', '\\'], "");
                pattern += &format!("[{not}{class}]");
            }
            ch => pattern += &regex::escape(&ch.to_string()),
        }
    }
    Regex::new(&(pattern + "$")).map_err(|_| invalid())
}

/// Returns the image fields of `system df`.
pub(crate) async fn disk_usage<B: Images>(node: &B, version: u16) -> Result<DiskUsage> {
    let uses = node.images_in_use().await;
    let usage = with_store(node, Store::disk_usage).await?;
    let users = |image: &Image| uses.iter().filter(|one| one.image == image.id).count();
    let to_body = |one: &ImageSummary| {
        let tags = &one.image.repo_tags;
        let users = users(&one.image);
        summary::summary_body(one, tags, true, Some(users), version)
    };
    Ok(DiskUsage {
        images: Some(usage.images.iter().map(to_body).collect()),
        layers_size: Some(i64::try_from(usage.layers_size).unwrap_or(i64::MAX)),
        ..DiskUsage::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_patterns_follow_go_path_match() {
        let matches = |pattern: &str, name: &str| {
            let filter = ImageFilter {
                dangling: None,
                until: None,
                patterns: vec![compile_glob(pattern).unwrap()],
            };
            filter.matches(name)
        };
        for (pattern, name, is_match) in [
            ("redis", "redis:7", true),
            ("docker.io/library/redis", "redis:7", true),
            ("redis:7", "redis:7", true),
            ("redis:8", "redis:7", false),
            ("red*", "redis:7", true),
            ("*/app", "team/app:1", true),
            ("*", "team/app:1", false),
            ("*:7", "redis:7", true),
            ("redi?", "redis:7", true),
            ("red[a-k]s", "redis:7", true),
            ("red[^i]s", "redis:7", false),
            ("re.is", "redis:7", false),
        ] {
            assert_eq!(matches(pattern, name), is_match, "{pattern} {name}");
        }
        assert!(compile_glob("a\\").is_err() && compile_glob("[z-a]").is_err());
    }
}
