//! `images`.

use crate::args::command::Invocation;
use crate::client::Query;
use crate::client::filters::Filters;
use crate::json::Value;
use crate::opts::reference::{familiar, split_tag};
use crate::output::exit::CliResult;
use crate::output::format::{Listing, Row};
use crate::output::time::Timestamp;
use crate::output::units;

pub(super) const FLAGS: &str = "\
a all bool Show intermediate images too
. digests bool Show digests
f filter filter Show only these (dangling=true, label=…, reference=…, before=…, since=…)
. format string Format output using a template, table TEMPLATE, or json
. no-trunc bool Do not truncate output
q quiet bool Only display IDs";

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

/// Prints the node's images and returns the number of rows.
pub(super) fn run(inv: &Invocation) -> CliResult<usize> {
    let flags = &inv.flags;
    let mut filters = Filters::parse(flags.list("filter"))?;
    if let Some(name) = inv.operands.first() {
        filters.add("reference", name);
    }
    let query = Query::new()
        .flag("all", flags.bool("all"))
        .filters(&filters);
    let images = inv.client.get(&query.append_to("/images/json"))?;
    let digests = flags.bool("digests");
    let mut format = LISTING.resolve_format(flags.str("format"), flags.bool("quiet"));
    if digests && matches!(flags.str("format"), "" | "table") && !flags.bool("quiet") {
        format = format.replace("{{.Tag}}\\t", "{{.Tag}}\\t{{.Digest}}\\t");
    }
    let wants_digest = digests || format.contains("{{.Digest}}");
    let truncate = !flags.bool("no-trunc");
    let rows: Vec<Value> = images
        .elements()
        .iter()
        .flat_map(|image| rows(image, truncate, digests, wants_digest))
        .collect();
    LISTING.print(&format, &rows)?;
    Ok(rows.len())
}

/// Returns an image's rows, one per name.
pub(crate) fn rows(image: &Value, truncate: bool, digests: bool, wants_digest: bool) -> Vec<Value> {
    let names_at = |path: &str| -> Vec<String> {
        image
            .strings(path)
            .into_iter()
            .filter(|n| !n.starts_with("<none>"))
            .map(familiar)
            .collect()
    };
    let (tags, repo_digests) = (names_at("RepoTags"), names_at("RepoDigests"));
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

fn row(image: &Value, truncate: bool, repo: &str, tag: &str, digest: &str) -> Value {
    let id = image.text("Id");
    let created = Timestamp {
        seconds: image.int("Created"),
        nanoseconds: 0,
    };
    let or_unknown = |path: &str, text: String| {
        if image.at(path).is_null() || image.int(path) == -1 {
            "N/A".to_owned()
        } else {
            text
        }
    };
    Row::new()
        .id(id, truncate)
        .with("Repository", repo)
        .with("Tag", tag)
        .with("Digest", digest)
        .with(
            "CreatedSince",
            format!("{} ago", units::human_duration(created.age_seconds())),
        )
        .with("CreatedAt", created.format_go_local())
        .with("Size", units::short_size(image.float("Size")))
        .with("VirtualSize", units::human_size(image.float("Size")))
        .with(
            "Containers",
            or_unknown("Containers", image.int("Containers").to_string()),
        )
        .with(
            "SharedSize",
            or_unknown("SharedSize", units::human_size(image.float("SharedSize"))),
        )
        .with(
            "UniqueSize",
            or_unknown(
                "SharedSize",
                units::human_size(image.float("Size") - image.float("SharedSize")),
            ),
        )
        .build()
}
