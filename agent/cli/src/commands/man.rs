//! Writes man pages from the same tables as `--help`.

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::{self, Flag};
use crate::args::{examples, help};
use crate::commands;
use crate::opts::files;
use crate::output::exit::{CliResult, Exit};
use roff::{Roff, bold, italic, roman};
use std::path::Path;

pub(super) const COMMAND: Command = Command::new(
    &["man"],
    "DIRECTORY",
    "Write the man pages of all commands into a directory",
    Arity::Exactly(1),
    &[],
    write_all,
);

fn write_all(inv: &Invocation) -> CliResult {
    let directory = Path::new(&inv.operands[0]);
    let failed = |e: std::io::Error| {
        Exit::failure(format!(
            "write {}: {}",
            directory.display(),
            files::error_text(&e)
        ))
    };
    std::fs::create_dir_all(directory).map_err(failed)?;
    let write = |name: &str, page: &Roff| {
        std::fs::write(
            directory.join(format!("{}.1", page_name(name))),
            escape_non_ascii(&page.render()),
        )
        .map_err(failed)
    };
    let mut top = index_page("", "A container orchestrator for fleets of small machines");
    add_options(&mut top, &flags::table(&[help::GLOBAL_FLAGS]));
    write("", &top)?;
    write("agent", &agent_page())?;
    for group in super::GROUPS {
        write(group.name, &index_page(group.name, group.about))?;
    }
    for command in super::all() {
        for name in command.names {
            write(name, &command_page(name, command))?;
        }
    }
    Ok(())
}

/// Escapes non-ASCII characters, because groff reads its input as Latin-1.
fn escape_non_ascii(page: &str) -> String {
    let escaped = page.chars().map(|c| match c.is_ascii() {
        true => c.to_string(),
        false => format!("\\[u{:04X}]", u32::from(c)),
    });
    escaped.collect()
}

/// Returns a page name, such as `skep-service-create` for `service create`.
fn page_name(command: &str) -> String {
    format!("skep {command}").trim_end().replace(' ', "-")
}

fn new_page(command: &str, about: &str, operands: &str) -> Roff {
    let (mut page, name) = (Roff::new(), page_name(command));
    page.control(
        "TH",
        [
            name.to_uppercase().as_str(),
            "1",
            "\"\"",
            &format!("skep {}", skep_base::VERSION),
        ],
    );
    page.control("SH", ["NAME"])
        .text([roman(format!("{name} - {about}"))]);
    let usage = [
        bold(format!("skep {command}").trim_end()),
        roman(format!(" {operands}")),
    ];
    page.control("SH", ["SYNOPSIS"]).text(usage);
    page
}

/// Builds the index page of the program or of a group.
fn index_page(group: &str, about: &str) -> Roff {
    let mut page = new_page(group, about, "COMMAND");
    page.control("SH", ["COMMANDS"]);
    let mut commands: Vec<_> = commands::subcommands(group).collect();
    commands.sort_unstable();
    for (word, about) in commands {
        let name = page_name(format!("{group} {word}").trim_start());
        page.control("TP", [])
            .text([bold(name), roman("(1)")])
            .text([roman(about)]);
    }
    page
}

fn command_page(name: &str, command: &Command) -> Roff {
    let mut page = new_page(name, command.about, command.operands);
    add_options(&mut page, &flags::table(command.flags));
    for (title, body) in examples::sections(command) {
        page.control("SH", [title.to_uppercase().as_str()])
            .control("nf", []);
        for line in body.lines() {
            page.text([roman(line)]);
        }
        page.control("fi", []);
    }
    page
}

fn agent_page() -> Roff {
    let mut page = new_page("agent", "Run this machine as a node", "[OPTIONS]");
    page.control("SH", ["OPTIONS"]);
    let agent = <skep_provision::flags::Flags as clap::CommandFactory>::command();
    for flag in agent.get_arguments() {
        let value = flag
            .get_value_names()
            .filter(|_| flag.get_action().takes_values());
        let value = value
            .and_then(<[_]>::first)
            .map_or("", |name| name.as_str());
        let mut about = flag.get_help().map(ToString::to_string).unwrap_or_default();
        if let Some(default) = flag.get_default_values().first() {
            about += &format!(" (default {})", default.to_string_lossy());
        }
        add_option(
            &mut page,
            (flag.get_short(), flag.get_long().unwrap_or_default()),
            value,
            &about,
        );
    }
    page
}

fn add_options(page: &mut Roff, table: &[Flag]) {
    page.control("SH", ["OPTIONS"]);
    for flag in table {
        let kind = Some(help::display_kind(flag.kind)).filter(|kind| *kind != "bool");
        add_option(
            page,
            (flag.short, flag.long),
            kind.unwrap_or_default(),
            flag.about,
        );
    }
}

fn add_option(page: &mut Roff, (short, long): (Option<char>, &str), value: &str, about: &str) {
    let short = short
        .map(|letter| format!("-{letter}, "))
        .unwrap_or_default();
    page.control("TP", [])
        .text([bold(format!("{short}--{long}")), roman(" "), italic(value)]);
    page.text([roman(about)]);
}
