//! `config`: prints the project as skep reads its files. It needs no node.

use super::options::compose;
use crate::args::command::{Arity, Command, Invocation};
use skep_console::draft;
use skep_console::exit::{self, CliResult};
use skep_deploy::compose::{Config, ConfigOptions};
use skep_templates::json;
use std::io::Write as _;
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["compose config"],
    "[OPTIONS] [SERVICE...]",
    "Check the project's files, and print them merged and with their variables filled in",
    Arity::Any,
    &["\
. format string yaml or json
o output string Write to this file
q quiet bool Only check
. services bool Print the names of the services
. volumes bool Print the names of the volumes
. networks bool Print the names of the networks
. profiles bool Print the names of the profiles
. images bool Print the names of the images
. no-interpolate bool Leave the variables as they are written
. no-consistency bool Do not check that a deploy would take the project
. environment bool Not supported: use docker compose config
. hash string Not supported: skep compose up --dry-run shows what differs
. lock-image-digests bool Not supported: the fleet keeps each image's digest by itself
. resolve-image-digests bool Not supported: skep compose images shows what runs
. models bool Not supported: skep runs no models
. no-env-resolution bool Not supported: use docker compose config
. no-normalize bool Not supported: use docker compose config
. no-path-resolution bool Not supported: use docker compose config
. variables bool Not supported: use docker compose config"],
    run,
);

fn run(inv: &Invocation) -> CliResult {
    let flags = &inv.flags;
    let options = ConfigOptions {
        interpolates: !flags.bool("no-interpolate"),
        checks_consistency: !flags.bool("no-consistency"),
        output: Path::new(flags.str("output")),
    };
    let config = compose(inv).config(&inv.operands, &options)?;
    let text = if flags.bool("services") {
        lines(config.services())
    } else if flags.bool("volumes") {
        lines(config.volumes())
    } else if flags.bool("networks") {
        lines(config.networks())
    } else if flags.bool("profiles") {
        lines(config.profiles())
    } else if flags.bool("images") {
        lines(config.images())
    } else {
        let document = document(&config, flags.str("format"))?;
        if flags.bool("quiet") {
            return Ok(());
        }
        document
    };
    if flags.changed("output") {
        draft::write_with(options.output, |file| Ok(file.write_all(text.as_bytes())?))
    } else {
        exit::print(&text)
    }
}

fn lines<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().flat_map(|name| [name, "\n"]).collect()
}

fn document(config: &Config, format: &str) -> CliResult<String> {
    match format {
        "" | "yaml" => Ok(config.to_yaml()),
        "json" => Ok(json::indent(&config.to_json().to_json()) + "\n"),
        other => Err(format!("invalid --format {other:?}: use yaml or json").into()),
    }
}
