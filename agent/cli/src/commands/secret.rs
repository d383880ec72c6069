//! Secrets and configs: the same commands for both.

use super::inspect;
use crate::args::command::{Arity, Command, Invocation};
use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::json::Value;
use crate::opts::{files, pairs};
use crate::output::exit::{self, CliResult, Exit};
use crate::output::format::{Listing, Row};
use crate::output::time::Timestamp;
use crate::output::units::{self, natural_key};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

/// Maximum bytes read. This exceeds the swarm's limit, so that the swarm reports oversized data.
const BYTES_MAX: u64 = 2 << 20;

const SECRET: &str = "secret";
const CONFIG: &str = "config";

const LIST_FLAGS: &str = "\
f filter filter Show only these (id=…, label=…, name=…)
. format string Format output using a template, table TEMPLATE, or json
q quiet bool Only display IDs";

pub(super) const SECRETS: &[Command] = &[
    Command::new(
        &["secret create"],
        "[OPTIONS] SECRET [file|-]",
        "Create a secret from a file or standard input",
        Arity::Between(1, 2),
        &["\
d driver string Not supported: the swarm keeps every secret itself
l label list Label of the secret
. template-driver string Template driver (golang)"],
        |inv| create(inv, SECRET),
    ),
    Command::new(
        &["secret ls", "secret list"],
        "[OPTIONS]",
        "List secrets",
        Arity::Exactly(0),
        &[LIST_FLAGS],
        |inv| list(inv, SECRET, &SECRET_LISTING),
    ),
    Command::new(
        &["secret inspect"],
        "[OPTIONS] SECRET [SECRET...]",
        "Display detailed information on secrets, excluding their content",
        Arity::AtLeast(1),
        &[
            inspect::FLAGS,
            ". pretty bool Print in a human-readable format",
        ],
        |inv| inspect_objects(inv, SECRET),
    ),
    Command::new(
        &["secret rm", "secret remove"],
        "SECRET [SECRET...]",
        "Remove secrets",
        Arity::AtLeast(1),
        &[],
        |inv| remove(inv, SECRET),
    ),
];

pub(super) const CONFIGS: &[Command] = &[
    Command::new(
        &["config create"],
        "[OPTIONS] CONFIG file|-",
        "Create a config from a file or standard input",
        Arity::Exactly(2),
        &["\
l label list Label of the config
. template-driver string Template driver (golang)"],
        |inv| create(inv, CONFIG),
    ),
    Command::new(
        &["config ls", "config list"],
        "[OPTIONS]",
        "List configs",
        Arity::Exactly(0),
        &[LIST_FLAGS],
        |inv| list(inv, CONFIG, &CONFIG_LISTING),
    ),
    Command::new(
        &["config inspect"],
        "[OPTIONS] CONFIG [CONFIG...]",
        "Display detailed information on configs",
        Arity::AtLeast(1),
        &[
            inspect::FLAGS,
            ". pretty bool Print in a human-readable format",
        ],
        |inv| inspect_objects(inv, CONFIG),
    ),
    Command::new(
        &["config rm", "config remove"],
        "CONFIG [CONFIG...]",
        "Remove configs",
        Arity::AtLeast(1),
        &[],
        |inv| remove(inv, CONFIG),
    ),
];

const SECRET_LISTING: Listing = Listing {
    row_type: "secret.secretContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.Driver}}\\t{{.CreatedAt}}\\t{{.UpdatedAt}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("Driver", "DRIVER"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Labels", "LABELS"),
    ],
};

const CONFIG_LISTING: Listing = Listing {
    row_type: "config.configContext",
    columns: "{{.ID}}\\t{{.Name}}\\t{{.CreatedAt}}\\t{{.UpdatedAt}}",
    quiet: "{{.ID}}",
    headers: &[
        ("ID", "ID"),
        ("Name", "NAME"),
        ("CreatedAt", "CREATED"),
        ("UpdatedAt", "UPDATED"),
        ("Labels", "LABELS"),
    ],
};

fn create(inv: &Invocation, kind: &str) -> CliResult {
    let flags = &inv.flags;
    let mut body = json!({
        "Name": inv.operands[0],
        "Labels": pairs::to_map(flags.list("label")),
    });
    match (flags.get("driver"), inv.operands.get(1)) {
        (Some(_), Some(_)) => {
            return Err(Exit::failure(
                "when using secret driver secret data must be empty",
            ));
        }
        (Some(driver), None) => body["Driver"] = json!({"Name": driver}),
        (None, None) => return Err(Exit::failure("secret file is required")),
        (None, Some(path)) => body["Data"] = STANDARD.encode(read_content(kind, path)?).into(),
    }
    if let Some(language) = flags.get("template-driver") {
        body["Templating"] = json!({"Name": language});
    }
    let created = inv.client.post(&format!("/{kind}s/create"), Some(body))?;
    exit::print_line(created.text("ID"))
}

/// Reads a file's content. Errors match those of Docker's client.
fn read_content(kind: &str, path: &str) -> CliResult<Vec<u8>> {
    files::read(path, BYTES_MAX).map_err(|exit| {
        let text = format!("error reading from {path}: {}", exit.message);
        Exit::failure(match kind {
            CONFIG => format!("Error reading content from {path:?}: {text}"),
            _ => text,
        })
    })
}

fn list(inv: &Invocation, kind: &str, listing: &Listing) -> CliResult {
    let flags = &inv.flags;
    let query = Query::new().filters(&Filters::parse(flags.list("filter"))?);
    let objects = inv.client.get(&query.append_to(&format!("/{kind}s")))?;
    let mut rows: Vec<Value> = objects.elements().iter().map(row).collect();
    rows.sort_by_cached_key(|row| natural_key(row.text("Name")));
    listing.print(
        &listing.resolve_format(flags.str("format"), flags.bool("quiet")),
        &rows,
    )
}

fn row(file: &Value) -> Value {
    let ago = |field: &str| {
        let at = Timestamp::parse(file.text(field));
        at.map(|at| format!("{} ago", units::human_duration(at.age_seconds())))
            .unwrap_or_default()
    };
    Row::new()
        .with("ID", file.text("ID"))
        .with("Name", file.text("Spec.Name"))
        .with("Driver", file.text("Spec.Driver.Name"))
        .with("CreatedAt", ago("CreatedAt"))
        .with("UpdatedAt", ago("UpdatedAt"))
        .labels(file.at("Spec.Labels"))
        .build()
}

fn inspect_objects(inv: &Invocation, kind: &str) -> CliResult {
    if !inv.flags.bool("pretty") {
        return inspect::inspect_type(inv, kind);
    }
    if inv.flags.changed("format") {
        return Err(Exit::failure(
            "--format is incompatible with human friendly format",
        ));
    }
    let mut page = String::new();
    for name in &inv.operands {
        let file = inv
            .client
            .get(&format!("/{kind}s/{}", percent_encode(name)))?;
        page += &pretty_text(&file, kind);
    }
    exit::print(&page)
}

fn pretty_text(file: &Value, kind: &str) -> String {
    let mut text = match kind {
        SECRET => format!(
            "ID:              {}\nName:              {}\n",
            file.text("ID"),
            file.text("Spec.Name")
        ),
        _ => format!(
            "ID:\t\t\t{}\nName:\t\t\t{}\n",
            file.text("ID"),
            file.text("Spec.Name")
        ),
    };
    text += &super::node::labels_text("Labels:", file.at("Spec.Labels"));
    let timestamp = |field: &str| {
        let at = Timestamp::parse(file.text(field));
        at.map(|at| at.format_go_utc().to_lowercase())
            .unwrap_or_default()
    };
    let (created, updated) = (timestamp("CreatedAt"), timestamp("UpdatedAt"));
    if kind == SECRET {
        let driver = file.text("Spec.Driver.Name");
        text += &format!("Driver:            {driver}\n");
        text += &format!("Created at:        {created}\nUpdated at:        {updated}\n");
        return text;
    }
    text += &format!("Created at:            \t{created}\nUpdated at:            \t{updated}\n");
    let data = STANDARD.decode(file.text("Spec.Data")).unwrap_or_default();
    text + "Data:\n" + &String::from_utf8_lossy(&data) + "\n"
}

fn remove(inv: &Invocation, kind: &str) -> CliResult {
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv
            .client
            .delete(&format!("/{kind}s/{}", percent_encode(name)))
        {
            Ok(_) => exit::print_line(name)?,
            Err(error) => failures.push(error.to_string()),
        }
    }
    Exit::from_failures(failures)
}
