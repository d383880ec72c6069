//! The table of images, with one row per name.

use crate::opts::reference::{familiar, split_tag};
use skep_console::format::{Listing, Row};
use skep_console::time::Timestamp;
use skep_console::units;
use skep_templates::json::Value;
use skep_types::image::{ImageSummary, NOT_COMPUTED};

pub(crate) const LISTING: Listing = Listing {
    row_type: "formatter.imageContext",
    columns: "{{.Repository}}\\t{{.Tag}}\\t{{.ID}}\\t{{if .CreatedSince }}{{.CreatedSince}}{{else}}N/A{{end}}\\t{{.Size}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "IMAGE ID"),
        ("Repository", "REPOSITORY"),
        ("Tag", "TAG"),
        ("Digest", "DIGEST"),
        ("CreatedSince", "CREATED"),
        ("CreatedAt", "CREATED AT"),
        ("Size", "SIZE"),
        ("Containers", "CONTAINERS"),
        ("VirtualSize", "SIZE"),
        ("SharedSize", "SHARED SIZE"),
        ("UniqueSize", "UNIQUE SIZE"),
    ],
};

/// Returns the familiar form of each name, without the `<none>` placeholders of old API versions.
fn familiar_names(names: &[String]) -> Vec<String> {
    let names = names.iter().filter(|name| !name.starts_with("<none>"));
    names.map(|name| familiar(name)).collect()
}

/// Returns an image's rows, one per name.
pub(crate) fn summary_rows(
    image: &ImageSummary,
    truncate: bool,
    digests: bool,
    wants_digest: bool,
) -> Vec<Value> {
    let tags = familiar_names(&image.repo_tags);
    let repo_digests = familiar_names(&image.repo_digests);
    if tags.is_empty() && repo_digests.is_empty() {
        return vec![row(image, truncate, "<none>", "<none>", "<none>")];
    }
    let digests_of = |repo: &str| -> Vec<&str> {
        repo_digests
            .iter()
            .filter_map(|d| d.split_once('@'))
            .filter(|(r, _)| *r == repo)
            .map(|(_, d)| d)
            .collect()
    };
    let mut rows = Vec::new();
    let mut repos: Vec<&str> = Vec::new();
    for name in &tags {
        let (repo, tag) = split_tag(name);
        repos.push(repo);
        let found = if wants_digest {
            digests_of(repo)
        } else {
            Vec::new()
        };
        if found.is_empty() {
            rows.push(row(
                image,
                truncate,
                repo,
                tag.unwrap_or("<none>"),
                "<none>",
            ));
        }
        rows.extend(
            found
                .into_iter()
                .map(|d| row(image, truncate, repo, tag.unwrap_or("<none>"), d)),
        );
    }
    for (repo, digest) in repo_digests.iter().filter_map(|d| d.split_once('@')) {
        if !repos.contains(&repo) {
            if !digests {
                repos.push(repo);
            }
            rows.push(row(
                image,
                truncate,
                repo,
                "<none>",
                if digests { digest } else { "" },
            ));
        }
    }
    rows
}

fn row(image: &ImageSummary, truncate: bool, repo: &str, tag: &str, digest: &str) -> Value {
    let created = Timestamp {
        seconds: image.created,
        nanoseconds: 0,
    };
    let or_unknown = |number: i64, text: String| match number {
        NOT_COMPUTED => "N/A".to_owned(),
        _ => text,
    };
    let size = image.size as f64;
    let shared = image.shared_size as f64;
    Row::new()
        .id(&image.id, truncate)
        .with("Repository", repo)
        .with("Tag", tag)
        .with("Digest", digest)
        .with(
            "CreatedSince",
            format!("{} ago", units::human_duration(created.age_seconds())),
        )
        .with("CreatedAt", created.format_go_local())
        .with("Size", units::short_size(size))
        .with("VirtualSize", units::human_size(size))
        .with(
            "Containers",
            or_unknown(image.containers, image.containers.to_string()),
        )
        .with(
            "SharedSize",
            or_unknown(image.shared_size, units::human_size(shared)),
        )
        .with(
            "UniqueSize",
            or_unknown(image.shared_size, units::human_size(size - shared)),
        )
        .build()
}
