//! The commands that write, read and restore backups.

mod files;

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::Flags;
use crate::opts;
use skep_backup::unpack::Totals;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::format::{Listing, Row};
use skep_console::notices;
use skep_console::term;
use skep_console::text::printable;
use skep_console::time::{self, Timestamp};
use skep_console::units::human_size;
use skep_data::backup::BackupOptions;
use skep_data::contents::{self, decode, incomplete};
use skep_data::omissions;
use skep_data::restore::{RestoreOptions, Restored};
use skep_units::shell_word;

/// The default of `--max-pause`.
const PAUSE_MS_DEFAULT: u32 = 5_000;

const PASSPHRASE_FLAG: &str =
    ". passphrase-file string Read the passphrase from this file, not from standard input";

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["swarm backup"],
        "[OPTIONS] -o FILE",
        "Write the swarm's state to an encrypted file",
        Arity::Exactly(0),
        &["\
o output string File to write, or - for standard output
. max-pause duration Longest pause of the containers that write to a volume (default 5s)
. passphrase-file string Read the passphrase from this file, not from standard input
. with-images bool Include the images that services need or would roll back to
. with-volumes bool Include the volumes of all nodes, and the directories that services write to"],
        backup,
    ),
    Command::new(
        &["backup create"],
        "[OPTIONS]",
        "Write the fleet's projects, their data and their images to an encrypted file",
        Arity::Exactly(0),
        &[
            "\
o output string File to write, or - for standard output (default: a new skep-DATE-TIME.backup)
. max-pause duration Longest pause of the containers that write to a volume (default 5s)",
            PASSPHRASE_FLAG,
        ],
        create,
    ),
    Command::new(
        &["backup ls", "backup list"],
        "[OPTIONS] FILE|DEST[#NAME] [VOLUME[/PATH]]",
        "List the projects, volumes and paths in a backup, the files in one of them, or the backups of one file",
        Arity::Between(1, 2),
        &[
            ". format string Format output using a template, table TEMPLATE, or json",
            PASSPHRASE_FLAG,
            "q quiet bool Print only the names",
        ],
        list,
    ),
    Command::new(
        &["backup verify"],
        "[OPTIONS] FILE|DEST[#NAME]",
        "Read all of a backup, and check that it is intact and complete",
        Arity::Exactly(1),
        &[PASSPHRASE_FLAG],
        verify,
    ),
    Command::new(
        &["backup extract"],
        "[OPTIONS] FILE|DEST[#NAME] [VOLUME[/PATH]|PATH|PROJECT...]",
        "Write the files of a backup into a new directory",
        Arity::AtLeast(1),
        &[
            "o output string Directory to create (default: FILE.files)",
            PASSPHRASE_FLAG,
        ],
        extract,
    ),
    Command::new(
        &["backup restore"],
        "[OPTIONS] FILE|DEST[#NAME] [PROJECT]",
        "Put a backup's projects and data onto a fleet that runs",
        Arity::Between(1, 2),
        &[
            "f force bool Replace services and data that exist, and keep the replaced files under another name",
            ". keep-files bool Keep every volume and directory that has files, and restore the rest",
            PASSPHRASE_FLAG,
            ". with-access-keys bool Let the backup's access keys in, also those that were revoked since",
        ],
        restore,
    ),
];

const LISTING: Listing = Listing {
    row_type: "formatter.backupContext",
    columns: "{{.Type}}\\t{{.Name}}\\t{{.Node}}\\t{{.Content}}\\t{{.SavedAt}}",
    quiet: "{{.Name}}",
    headers: &[
        ("Type", "TYPE"),
        ("Name", "NAME"),
        ("Node", "NODE"),
        ("Content", "CONTENT"),
        ("SavedAt", "SAVED AT"),
    ],
};

fn backup_options(flags: &Flags, output: &str) -> CliResult<BackupOptions> {
    if output.is_empty() || output == "-" && term::stdout_is_terminal() {
        return Err(Exit::failure("name the backup's file with -o FILE"));
    }
    Ok(BackupOptions {
        output: output.to_owned(),
        passphrase: opts::passphrase::source(flags),
        with_images: flags.bool("with-images"),
        with_volumes: flags.bool("with-volumes"),
        max_pause_ms: opts::backup::max_pause_ms(flags)?
            .unwrap_or(PAUSE_MS_DEFAULT)
            .into(),
    })
}

/// Returns a name with the time, which no file in the current directory has.
fn new_file_name() -> String {
    let now = time::own_now().local_rfc3339().replace(':', "");
    let stem = now.get(.."2000-01-01T0000".len()).unwrap_or_default();
    let stem = format!("skep-{}", stem.replace('T', "-"));
    let mut name = format!("{stem}.backup");
    let mut number = 1;
    while std::fs::symlink_metadata(&name).is_ok() {
        number += 1;
        name = format!("{stem}-{number}.backup");
    }
    name
}

fn create(inv: &Invocation) -> CliResult {
    let output = if inv.flags.changed("output") {
        inv.flags.str("output").to_owned()
    } else {
        new_file_name()
    };
    let options = BackupOptions {
        with_images: true,
        with_volumes: true,
        ..backup_options(&inv.flags, &output)?
    };
    skep_data::backup::create(&inv.client, &options)?;
    options.report(&match output.as_str() {
        "-" => "The fleet is backed up to standard output.".to_owned(),
        path => format!("The fleet is backed up to {path}."),
    })
}

fn backup(inv: &Invocation) -> CliResult {
    let options = backup_options(&inv.flags, inv.flags.str("output"))?;
    if inv.flags.duration("max-pause").is_some() && !options.with_volumes {
        return Err(Exit::failure("--max-pause needs --with-volumes"));
    }
    skep_data::backup::create(&inv.client, &options)?;
    let output = match options.output.as_str() {
        "-" => "standard output",
        path => path,
    };
    options.report(&match (options.with_images, options.with_volumes) {
        (true, true) => format!("Swarm, volumes and images backed up to {output}."),
        (false, true) => {
            format!("Swarm and volumes backed up to {output}. Images are not included.")
        }
        (true, false) => {
            format!("Swarm and images backed up to {output}. Volumes are not included.")
        }
        (false, false) => {
            format!("Swarm backed up to {output}. Volumes and images are not included.")
        }
    })
}

fn describe(totals: Totals) -> String {
    let noun = if totals.files == 1 { "file" } else { "files" };
    format!(
        "{} {noun}, {}",
        totals.files,
        human_size(totals.bytes as f64)
    )
}

fn list(inv: &Invocation) -> CliResult {
    let mut file = opts::backup::file(&inv.flags, &inv.operands[0]);
    if let Some(operand) = inv.operands.get(1) {
        return files::list(inv, &file, operand);
    }
    file.is_quiet = inv.flags.bool("quiet");
    file.lists_all = !file.is_quiet;
    let (backup, contents) = contents::read(&file, false)?;
    let row = |kind: &str, name: &str, node: &str, content: String, saved_at: String| {
        Row::new()
            .with("Type", kind)
            .with("Name", printable(name).to_string())
            .with("Node", printable(node).to_string())
            .with("Content", content)
            .with("SavedAt", saved_at)
            .build()
    };
    let mut rows = Vec::new();
    let decoded = decode(&backup)?;
    for (stack, application) in decoded.applications() {
        let count = application.services.len();
        if stack.is_empty() {
            let services = application.services.iter();
            rows.extend(
                services.map(|spec| row("service", &spec.name, "", String::new(), String::new())),
            );
        } else {
            let noun = if count == 1 { "service" } else { "services" };
            rows.push(row(
                "stack",
                &stack,
                "",
                format!("{count} {noun}"),
                String::new(),
            ));
        }
    }
    // The bare names are those of the stacks, which are listed already.
    let projects = decoded.state().project_files();
    for (stack, files) in projects.filter(|_| !file.is_quiet) {
        let names: Vec<&str> = files.files.keys().map(String::as_str).collect();
        let content = printable(&names.join(", ")).to_string();
        rows.push(row("project", stack, "", content, String::new()));
    }
    for (number, volume) in backup.index.volumes.iter().enumerate() {
        let kind = if volume.bound.is_some() {
            "path"
        } else {
            "volume"
        };
        let content = contents
            .volumes
            .get(&number)
            .map_or("missing".to_owned(), |totals| describe(*totals));
        let time = Some(volume.current_at).filter(|time| !time.is_never());
        let time = time.map(|time| Timestamp::from(time).local_rfc3339());
        rows.push(row(
            kind,
            volume.title(),
            &volume.hostname,
            content,
            time.unwrap_or_default(),
        ));
    }
    if let Some(bytes) = contents.image_bytes {
        let name = if backup.index.has_only_project_files {
            "project-files"
        } else {
            "images"
        };
        rows.push(row(
            "images",
            name,
            "",
            human_size(bytes as f64),
            String::new(),
        ));
    }
    let format = LISTING.resolve_format(inv.flags.str("format"), inv.flags.bool("quiet"));
    LISTING.print(&format, &rows)?;
    omissions::print(&backup.index, None);
    let gaps = contents.gaps(&backup);
    if !gaps.is_empty() {
        notices::warn(incomplete(&file.path, &gaps));
    }
    Ok(())
}

fn verify(inv: &Invocation) -> CliResult {
    let file = opts::backup::file(&inv.flags, &inv.operands[0]);
    let path = &file.path;
    let (backup, contents) = contents::read(&file, true)?;
    decode(&backup)?;
    omissions::print(&backup.index, None);
    let gaps = contents.gaps(&backup);
    if !gaps.is_empty() {
        return Err(incomplete(path, &gaps).into());
    }
    let mut whole = Totals::default();
    for totals in contents.volumes.values() {
        whole.files += totals.files;
        whole.bytes += totals.bytes;
    }
    let data = if backup.has_volumes {
        format!("data ({})", describe(whole))
    } else {
        "no data".to_owned()
    };
    let images = contents
        .image_bytes
        .filter(|_| !backup.index.has_only_project_files)
        .map_or("no images".to_owned(), |bytes| {
            format!("images ({})", human_size(bytes as f64))
        });
    exit::print_line(&format!(
        "{path} is intact. It has the fleet's state, {data} and {images}."
    ))
}

fn extract(inv: &Invocation) -> CliResult {
    let file = opts::backup::file(&inv.flags, &inv.operands[0]);
    let path = file.path.as_str();
    let output = match (inv.flags.str("output"), path) {
        ("" | "-", "-") | ("-", _) => {
            return Err(Exit::failure("name the directory to create with -o DIR"));
        }
        // A destination on a board or a server is no path of this computer.
        ("", _) if !std::path::Path::new(path).exists() => "backup.files".to_owned(),
        ("", _) => format!("{}.files", path.trim_end_matches('/')),
        (output, _) => output.to_owned(),
    };
    let extraction = skep_data::extract::run(&file, &inv.operands[1..], &output)?;
    for volume in &extraction.volumes {
        let label = &volume.label;
        exit::print_line(&format!(
            "{}: {label}, {}",
            volume.directory.display(),
            describe(volume.totals)
        ))?;
        if volume.totals.without_attributes > 0 {
            notices::warn(format!(
                "{} files of {label} lack the extended attributes or ACLs that this disk cannot store",
                volume.totals.without_attributes
            ));
        }
        if volume.totals.skipped > 0 {
            notices::warn(format!(
                "{} devices, pipes or links of {label} were left out: only root on Linux can create them all",
                volume.totals.skipped
            ));
        }
    }
    for project in &extraction.projects {
        let name = &project.name;
        let words: Vec<String> = project
            .command
            .iter()
            .map(|word| shell_word(word))
            .collect();
        exit::print_line(&printable(&format!(
            "{}: project {name}, which `skep {}` deploys from there",
            project.directory.display(),
            words.join(" ")
        )))?;
        if !project.lacking.is_empty() {
            notices::warn(format!(
                "project {name} mounts {}, which that directory lacks: `skep backup ls {path}` shows whether the backup has that as a path",
                project.lacking.join(", ")
            ));
        }
    }
    if !extraction.has_volumes {
        notices::warn(format!(
            "{path} was made without --with-volumes, so it has no data"
        ));
    }
    if extraction.gaps.is_empty() {
        Ok(())
    } else {
        Err(incomplete(path, &extraction.gaps).into())
    }
}

fn restore(inv: &Invocation) -> CliResult {
    let options = RestoreOptions {
        file: opts::backup::file(&inv.flags, &inv.operands[0]),
        stack: inv.operands.get(1).cloned(),
        force: inv.flags.bool("force"),
        keep_files: inv.flags.bool("keep-files"),
        with_access_keys: inv.flags.bool("with-access-keys"),
    };
    let Restored {
        stacks,
        services,
        stopped,
        failures,
    } = skep_data::restore::run(&inv.client, &options)?;
    for stack in stacks {
        exit::print_line(&format!("Project {stack} is restored."))?;
    }
    for service in services {
        exit::print_line(&format!("Service {service} is restored."))?;
    }
    for service in stopped {
        notices::note(format!("Service {service} is stopped."));
    }
    Exit::from_failures(failures)
}
