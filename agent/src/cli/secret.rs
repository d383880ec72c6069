//! Secrets and configs: the same commands for both.

use super::command::{Arity, Command, Invocation};
use super::convert::pairs;
use super::exit::{self, Exit, Outcome};
use super::filters::Filters;
use super::format::{Listing, Row};
use super::http::{Query, escape};
use super::json::Value;
use super::time::Moment;
use super::units::natural_key;
use super::{files, inspect, units};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;

/// Maximum bytes read. This exceeds the swarm's limit, so that the swarm reports oversized data.
const BYTES_MAX: u64 = 2 << 20;

const SECRET: &str = "secret";
const CONFIG: &str = "config";

const LIST_FLAGS: &str = "\
f filter filter Show only these (id=…, label=…, name=…)
. format string Print by a template, table TEMPLATE, or json
q quiet bool Only ids";

pub(super) const SECRETS: &[Command] = &[
    Command::new(
        &["secret create"],
        "[OPTIONS] SECRET [file|-]",
        "Make a secret of a file or standard input",
        Arity::Between(1, 2),
        &["\
d driver string Not supported: the swarm keeps every secret itself
l label list Label of the secret
. template-driver string Language of the content (golang)"],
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
        |inv| show(inv, SECRET),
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
        "Make a config of a file or standard input",
        Arity::Exactly(2),
        &["\
l label list Label of the config
. template-driver string Language of the content (golang)"],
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
        |inv| show(inv, CONFIG),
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

fn create(inv: &Invocation, noun: &str) -> Outcome {
    let flags = &inv.flags;
    let mut body = json!({
        "Name": inv.operands[0],
        "Labels": pairs::map(flags.list("label")),
    });
    match (flags.get("driver"), inv.operands.get(1)) {
        (Some(_), Some(_)) => {
            return Err(Exit::failure(
                "when using secret driver secret data must be empty",
            ));
        }
        (Some(driver), None) => body["Driver"] = json!({"Name": driver}),
        (None, None) => return Err(Exit::failure("secret file is required")),
        (None, Some(path)) => body["Data"] = STANDARD.encode(content(noun, path)?).into(),
    }
    if let Some(language) = flags.get("template-driver") {
        body["Templating"] = json!({"Name": language});
    }
    let made = inv.client.post(&format!("/{noun}s/create"), Some(body))?;
    exit::print_line(made.text("ID"))
}

/// Reads a file's content. Errors match those of Docker's client.
fn content(noun: &str, path: &str) -> Outcome<Vec<u8>> {
    files::read(path, BYTES_MAX).map_err(|exit| {
        let text = format!("error reading from {path}: {}", exit.message);
        Exit::failure(match noun {
            CONFIG => format!("Error reading content from {path:?}: {text}"),
            _ => text,
        })
    })
}

fn list(inv: &Invocation, noun: &str, listing: &Listing) -> Outcome {
    let flags = &inv.flags;
    let query = Query::new().filters(&Filters::parse(flags.list("filter"))?);
    let found = inv.client.get(&query.on(&format!("/{noun}s")))?;
    let mut rows: Vec<Value> = found.elements().iter().map(row).collect();
    rows.sort_by_cached_key(|row| natural_key(row.text("Name")));
    listing.print(
        &listing.choose(flags.str("format"), flags.bool("quiet")),
        &rows,
    )
}

fn row(file: &Value) -> Value {
    let ago = |field: &str| {
        let at = Moment::parse(file.text(field));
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
        .done()
}

fn show(inv: &Invocation, noun: &str) -> Outcome {
    if !inv.flags.bool("pretty") {
        return inspect::of_type(inv, noun);
    }
    if inv.flags.changed("format") {
        return Err(Exit::failure(
            "--format is incompatible with human friendly format",
        ));
    }
    let mut page = String::new();
    for name in &inv.operands {
        let file = inv.client.get(&format!("/{noun}s/{}", escape(name)))?;
        page += &pretty(&file, noun);
    }
    exit::print(&page)
}

fn pretty(file: &Value, noun: &str) -> String {
    let mut text = match noun {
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
    let moment = |field: &str| {
        let at = Moment::parse(file.text(field));
        at.map(|at| at.utc_go_text().to_lowercase())
            .unwrap_or_default()
    };
    let (made, changed) = (moment("CreatedAt"), moment("UpdatedAt"));
    if noun == SECRET {
        let driver = file.text("Spec.Driver.Name");
        text += &format!("Driver:            {driver}\n");
        text += &format!("Created at:        {made}\nUpdated at:        {changed}\n");
        return text;
    }
    text += &format!("Created at:            \t{made}\nUpdated at:            \t{changed}\n");
    let data = STANDARD.decode(file.text("Spec.Data")).unwrap_or_default();
    text + "Data:\n" + &String::from_utf8_lossy(&data) + "\n"
}

fn remove(inv: &Invocation, noun: &str) -> Outcome {
    let mut failures = Vec::new();
    for name in &inv.operands {
        match inv.client.delete(&format!("/{noun}s/{}", escape(name))) {
            Ok(_) => exit::print_line(name)?,
            Err(fault) => failures.push(fault.to_string()),
        }
    }
    Exit::all(failures)
}
