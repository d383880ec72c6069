//! Lists the files that the backups at a destination have. It reads only their trees.

use super::stored::Destination;
use crate::source::BackupFile;
use skep_backup::destination::{Archive, Data, Node, Series, Version};
use skep_console::exit::CliResult;
use skep_console::text::printable;
use skep_model::WallTime;

/// One file or directory in one backup.
pub struct ListedFile {
    pub node: Node,
    pub backup: String,
    pub saved_at: WallTime,
    /// Empty for data that belongs to no one board.
    pub board: String,
}

/// Returns the path below a volume or a bound path with this title that `operand` names.
pub(crate) fn path_in<'a>(title: &str, operand: &'a str) -> Option<&'a str> {
    let rest = operand.strip_prefix(title)?;
    (rest.is_empty() || rest.starts_with('/')).then(|| rest.trim_matches('/'))
}

struct Backup<'a> {
    series: &'a Series,
    archive: &'a Archive,
    version: &'a Version,
}

impl Backup<'_> {
    /// Returns the data that may have `operand`, each with the path in it.
    fn places<'o>(&self, operand: &'o str) -> Vec<(&Data, &'o str)> {
        let data = self
            .version
            .data
            .iter()
            .filter(|data| !data.directory.is_empty());
        data.filter_map(|data| Some((data, path_in(&data.title, operand)?)))
            .collect()
    }

    fn find(&self, operand: &str) -> CliResult<Vec<ListedFile>> {
        let mut found = Vec::new();
        for (data, path) in self.places(operand) {
            found.extend(
                self.archive
                    .find(self.version, &data.directory, path)?
                    .map(|node| ListedFile {
                        node,
                        backup: self.series.name_of(self.version),
                        saved_at: self.version.time,
                        board: data.board.clone(),
                    }),
            );
        }
        Ok(found)
    }

    /// Puts the entries of each directory in its place.
    fn open(&self, found: Vec<ListedFile>) -> CliResult<Vec<ListedFile>> {
        let mut all = Vec::new();
        for file in found {
            let nodes = match file.node.subtree {
                Some(tree) => self.archive.list(tree)?,
                None => vec![file.node],
            };
            all.extend(nodes.into_iter().map(|node| ListedFile {
                node,
                backup: file.backup.clone(),
                saved_at: file.saved_at,
                board: file.board.clone(),
            }));
        }
        Ok(all)
    }
}

/// Returns the entries of the directory `operand` in the newest backup, or in the one that `file` names. For anything
/// else, it returns what each backup has there, the oldest first.
pub fn list(file: &BackupFile, operand: &str) -> CliResult<Vec<ListedFile>> {
    let Some(destination) = Destination::find(&file.operand)? else {
        let path = &file.path;
        return Err(format!("{path} is no destination of nightly backups, so it has no list of files: use `skep backup extract`").into());
    };
    let (all, _) = destination.read(&file.passphrase.read("Passphrase of the backup: ")?)?;
    let archives: Vec<Archive> = all.iter().map(Archive::open).collect::<Result<_, _>>()?;
    let mut backups = Vec::new();
    for (series, archive) in all.iter().zip(&archives) {
        let versions = series.index().versions.iter();
        let named = versions.filter(|version| {
            destination
                .name
                .as_ref()
                .is_none_or(|name| *name == series.name_of(version))
        });
        backups.extend(named.map(|version| Backup {
            series,
            archive,
            version,
        }));
    }
    let path = &file.path;
    let shown = printable(operand);
    if backups.is_empty() {
        return Err(format!(
            "there is no backup {path}: `skep backup ls` with the destination alone lists them"
        )
        .into());
    }
    if backups
        .iter()
        .all(|backup| backup.version.snapshot.is_none())
    {
        return Err(format!(
            "0.5.0 has made {path}, so it has no list of files: use `skep backup extract`"
        )
        .into());
    }
    backups.retain(|backup| !backup.places(operand).is_empty());
    let Some(newest) = backups.last() else {
        return Err(format!(
            "{path} has no volume or path that has {shown}: see `skep backup ls {path}`"
        )
        .into());
    };
    let found = newest.find(operand)?;
    if found.iter().any(|file| file.node.subtree.is_some()) {
        return newest.open(found);
    }
    let mut versions = Vec::new();
    for backup in &backups {
        versions.extend(backup.find(operand)?);
    }
    if versions.is_empty() {
        return Err(format!("{path} has no file {shown}").into());
    }
    Ok(versions)
}
