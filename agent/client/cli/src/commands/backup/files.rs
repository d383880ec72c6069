//! `backup ls` with a volume or a path in it.

use crate::args::command::Invocation;
use skep_console::exit::CliResult;
use skep_console::format::{Listing, Row};
use skep_console::text::printable;
use skep_console::time::Timestamp;
use skep_console::units::human_size;
use skep_data::nightly::files::{self, ListedFile};
use skep_data::source::BackupFile;
use skep_model::{SECOND, WallTime};
use skep_tree::Kind;

const LISTING: Listing = Listing {
    row_type: "formatter.backupFileContext",
    columns: "{{.Name}}\\t{{.Size}}\\t{{.ModifiedAt}}\\t{{.Backup}}\\t{{.SavedAt}}\\t{{.Node}}",
    quiet: "{{.Name}}",
    headers: &[
        ("Name", "NAME"),
        ("Size", "SIZE"),
        ("ModifiedAt", "MODIFIED AT"),
        ("Backup", "BACKUP"),
        ("SavedAt", "SAVED AT"),
        ("Node", "NODE"),
    ],
};

pub(super) fn list(inv: &Invocation, file: &BackupFile, operand: &str) -> CliResult {
    let row = |ListedFile {
                   node,
                   backup,
                   saved_at,
                   board,
               }| {
        let entry = node.entry;
        let mut name = printable(&String::from_utf8_lossy(&entry.path)).to_string();
        name.extend((entry.kind == Kind::Directory).then_some('/'));
        let size = (entry.kind == Kind::File).then(|| human_size(entry.size as f64));
        let modified_at = WallTime(entry.mtime.seconds.saturating_mul(SECOND));
        Row::new()
            .with("Name", name)
            .with("Size", size.unwrap_or_default())
            .with("ModifiedAt", Timestamp::from(modified_at).local_rfc3339())
            .with("Backup", backup)
            .with("SavedAt", Timestamp::from(saved_at).local_rfc3339())
            .with("Node", printable(&board).to_string())
            .build()
    };
    let rows: Vec<_> = files::list(file, operand)?.into_iter().map(row).collect();
    LISTING.print(
        &LISTING.resolve_format(inv.flags.str("format"), inv.flags.bool("quiet")),
        &rows,
    )
}
