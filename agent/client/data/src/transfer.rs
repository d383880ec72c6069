//! Exports and imports the volume of any node as a tar.
//!
//! Invariant: an output file gets its name only after the node has confirmed the archive.

use crate::export::Export;
use crate::restore::import::Import;
use crate::source::BackupFile;
use crate::{copies, points};
use skep_client::Client;
use skep_client::routes::volume_transfers::{ExportVolumeOptions, HolderOptions};
use skep_console::draft::{self, Draft};
use skep_console::exit::{CliResult, Exit};
use skep_console::meter::Meter;
use skep_console::{files, sys, term};
use skep_types::volume_transfer::Holder;
use std::fs::File;
use std::io::{self, Read};

#[derive(Clone, Copy, Default)]
pub struct ImportVolumeOptions<'a> {
    pub node: &'a str,
    pub force: bool,
    /// `FROM:TO`, or empty to take the whole archive.
    pub moved: &'a str,
}

pub struct ExportOptions<'a> {
    pub volume: &'a str,
    /// If it is empty, the export takes the copy that costs the least.
    pub node: &'a str,
    /// A restore point, in place of the present files.
    pub point: Option<&'a str>,
    pub max_pause_ms: Option<i64>,
    /// A file. Standard output if it is empty or `-`.
    pub output: &'a str,
    pub is_quiet: bool,
}

pub struct Exported {
    pub hostname: String,
    pub bytes: u64,
    pub pause_ms: u64,
}

pub struct Imported {
    pub holder: Holder,
    pub bytes: u64,
}

fn find_holder(client: &Client, name: &str, options: HolderOptions<'_>) -> CliResult<Holder> {
    if name.is_empty() {
        return Err(Exit::failure("the volume's name is empty"));
    }
    Ok(client.volume_holder(name, options)?)
}

fn export_source(client: &Client, options: &ExportOptions<'_>) -> CliResult<Holder> {
    let name = options.volume;
    let on = |node: &str| {
        find_holder(
            client,
            name,
            HolderOptions {
                node,
                ..HolderOptions::default()
            },
        )
    };
    match (options.node, options.point) {
        ("", Some("")) => Err(Exit::failure("--at is empty: name a restore point")),
        ("", None) => {
            let replica = copies::replica_to_export(client, name, options.max_pause_ms.is_some());
            // If the replica's node does not answer, the primary serves the export.
            replica
                .and_then(|node| on(node.as_str()).ok())
                .map_or_else(|| on(""), Ok)
        }
        ("", Some(at)) => {
            let points = points::list(client, name)?.points;
            let point = points
                .iter()
                .find(|point| point.label.name == at)
                .ok_or_else(|| {
                    format!(
                        "volume {name} has no restore point {at:?}: see `skep volume points {name}`"
                    )
                })?;
            on(point.node_id.as_str())
        }
        (node, _) => on(node),
    }
}

pub fn export(client: &Client, options: &ExportOptions<'_>) -> CliResult<Exported> {
    let name = options.volume;
    let output = options.output;
    let with_path =
        |error: io::Error| Exit::failure(format!("{output}: {}", files::error_text(&error)));
    let draft = match output {
        "" | "-" if term::stdout_is_terminal() => {
            return Err(Exit::failure(
                "cowardly refusing to save to a terminal. Use the -o flag or redirect",
            ));
        }
        "" | "-" => None,
        _ => Some(Draft::create(output.as_ref(), draft::PRIVATE).map_err(with_path)?),
    };
    let Holder {
        node_id, hostname, ..
    } = export_source(client, options)?;
    let request = ExportVolumeOptions {
        node: &node_id,
        point: options.point.unwrap_or_default(),
        max_pause_ms: options.max_pause_ms,
        takes_recording: draft.is_some(),
    };
    let mut response = client.export_volume(name, request)?;
    let mut meter = Meter::new(options.is_quiet);
    let received = match &draft {
        #[cfg(not(target_os = "linux"))]
        Some(draft) => {
            Export::new(&mut response, &mut meter).write_tar(&mut &*draft.file, output.as_ref())
        }
        #[cfg(target_os = "linux")]
        Some(draft) => {
            let mut writeback = skep_tree::Writeback::default();
            let file = std::sync::Arc::new(draft.file.try_clone()?);
            Export::new(&mut response, &mut meter)
                .write_tar(&mut writeback.writer(&file), output.as_ref())
        }
        None => {
            let mut stdout = sys::unbuffered(io::stdout())?;
            Export::new(&mut response, &mut meter).copy_to(&mut stdout)
        }
    };
    let bytes = match &draft {
        Some(draft) => draft.file.metadata()?.len(),
        None => meter.bytes(),
    };
    meter.finish();
    let pause_ms = received
        .map_err(|error| format!("failed to export volume {name} from {hostname}: {error}"))?;
    draft.map(Draft::publish).transpose().map_err(with_path)?;
    Ok(Exported {
        hostname,
        bytes,
        pause_ms,
    })
}

/// Fills a volume from a tar archive.
pub fn import(
    client: &Client,
    name: &str,
    file: File,
    options: ImportVolumeOptions<'_>,
    is_quiet: bool,
) -> CliResult<Imported> {
    let holder = import_holder(client, name, options.node)?;
    let mut meter = Meter::new(is_quiet);
    // On Windows, a pipe may have no metadata.
    meter.set("Sending", 0, file.metadata().map_or(0, |found| found.len()));
    let upload = Box::new(Upload {
        file,
        meter: meter.clone(),
    });
    let import = Import {
        client,
        name,
        holder: &holder,
        is_forced: options.force,
    };
    let mut bytes = 0;
    import.archive(upload, options.moved, || {
        bytes = meter.bytes();
        meter.finish();
    })?;
    Ok(Imported { holder, bytes })
}

/// Fills a volume from the one of that name in a backup, and returns its node.
pub fn import_from_backup(
    client: &Client,
    name: &str,
    file: &BackupFile,
    options: ImportVolumeOptions<'_>,
) -> CliResult<Holder> {
    let holder = import_holder(client, name, options.node)?;
    let import = Import {
        client,
        name,
        holder: &holder,
        is_forced: options.force,
    };
    import.backup(file)?;
    Ok(holder)
}

fn import_holder(client: &Client, name: &str, node: &str) -> CliResult<Holder> {
    find_holder(
        client,
        name,
        HolderOptions {
            node,
            is_import: true,
        },
    )
}

struct Upload {
    file: File,
    meter: Meter,
}

impl Read for Upload {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(buffer)?;
        match count {
            0 if buffer.is_empty() => {}
            0 => self
                .meter
                .set("Waiting for the board's disk", self.meter.bytes(), 0),
            _ => self.meter.advance(count as u64),
        }
        Ok(count)
    }
}
