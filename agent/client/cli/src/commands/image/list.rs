//! `images`: lists the node's images, with one row per name.

use crate::args::command::Invocation;
use crate::render::images::{LISTING, summary_rows};
use skep_client::filters::Filters;
use skep_console::exit::CliResult;
use skep_templates::json::Value;

pub(super) const FLAGS: &str = "\
a all bool Show intermediate images too
. digests bool Show digests
f filter filter Filter the output (dangling=true, label=…, reference=…, before=…, since=…)
. format string Format output using a template, table TEMPLATE, or json
. no-trunc bool Do not truncate output
q quiet bool Only display IDs";

/// Prints the node's images and returns the number of rows.
pub(super) fn run(inv: &Invocation) -> CliResult<usize> {
    let flags = &inv.flags;
    let mut filters = Filters::parse(flags.list("filter"))?;
    if let Some(name) = inv.operands.first() {
        filters.add("reference", name);
    }
    let images = inv.client.images(flags.bool("all"), &filters)?;
    let digests = flags.bool("digests");
    let mut format = LISTING.resolve_format(flags.str("format"), flags.bool("quiet"));
    if digests && matches!(flags.str("format"), "" | "table") && !flags.bool("quiet") {
        format = format.replace("{{.Tag}}\\t", "{{.Tag}}\\t{{.Digest}}\\t");
    }
    let wants_digest = digests || format.contains("{{.Digest}}");
    let truncate = !flags.bool("no-trunc");
    let rows: Vec<Value> = images
        .iter()
        .flat_map(|image| summary_rows(image, truncate, digests, wants_digest))
        .collect();
    LISTING.print(&format, &rows)?;
    Ok(rows.len())
}
