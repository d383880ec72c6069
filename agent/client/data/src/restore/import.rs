//! Gives one volume the files of a tar, or those that it has in a backup.

use super::handover;
use super::transfer::Transfer;
use crate::leader::wait_for_report;
use crate::source::{BackupFile, Source, label};
use skep_client::Client;
use skep_console::exit::CliResult;
use skep_model::backup::SavedVolume;
use skep_model::data_restore::Handover;
use skep_types::backup::Replacement;
use skep_types::volume_transfer::Holder;
use std::collections::BTreeMap;
use std::io::Read;

/// The volume that an import fills.
pub(crate) struct Import<'a> {
    pub(crate) client: &'a Client,
    pub(crate) name: &'a str,
    pub(crate) holder: &'a Holder,
    /// The volume may have files.
    pub(crate) is_forced: bool,
}

impl<'a> Import<'a> {
    /// `moved` is `FROM:TO`, or empty to take the whole archive. `on_sent` is called before any service stops.
    pub(crate) fn archive(
        &self,
        archive: Box<dyn Read + Send>,
        moved: &str,
        on_sent: impl FnOnce(),
    ) -> CliResult {
        let saved = SavedVolume::named(self.name);
        let sent = self
            .begin(0, saved)
            .and_then(|transfer| transfer.send_archive(moved, archive).map(|()| transfer));
        on_sent();
        self.put_in_place(sent?)
    }

    pub(crate) fn backup(&self, file: &BackupFile) -> CliResult {
        let Self { name, holder, .. } = *self;
        let (source, backup) = Source::open(file, || Ok(()))?;
        let file = &file.path;
        let volumes = backup.index.identified_volumes();
        let all = volumes.iter().enumerate();
        let mut found: Vec<_> = all
            .filter(|(_, saved)| saved.name == name && saved.bound.is_none())
            .collect();
        if found.len() > 1 {
            let labels: Vec<String> = found.iter().map(|(_, saved)| label(saved)).collect();
            found.retain(|(_, saved)| {
                saved.node.as_str() == holder.node_id || saved.hostname == holder.hostname
            });
            if found.len() != 1 {
                return Err(format!(
                "{file} has {}: import on one of those nodes, or take the right one out with `skep backup extract`",
                labels.join(" and ")
            )
            .into());
            }
        }
        let (number, saved) = found
            .pop()
            .ok_or_else(|| format!("{file} has no volume {name}: see `skep backup ls {file}`"))?;
        // The owner has chosen the node, and so its disk.
        let saved = SavedVolume {
            is_on_own_disk: false,
            ..saved.clone()
        };
        let mut transfer = self.begin(number, saved)?;
        transfer.send(&source, backup, false)?;
        self.put_in_place(transfer)
    }

    fn begin(&self, number: usize, saved: SavedVolume) -> CliResult<Transfer<'a>> {
        let replacement = Replacement {
            volumes: BTreeMap::from([(number, saved)]),
            replaces_files: self.is_forced,
            ..Replacement::default()
        };
        Transfer::begin(self.client, vec![(self.holder.clone(), replacement)])
    }

    fn put_in_place(&self, mut transfer: Transfer<'_>) -> CliResult {
        if transfer.finish_if_unused()? {
            // A client that cannot reach a leader cannot deploy either, so it has nothing to wait for.
            let _ = wait_for_report(self.client, self.name, self.holder);
            return Ok(());
        }
        // A service has written to these files until now, so no export can have all of them.
        let restore = Handover {
            parts: transfer.parts(),
            keeps_files: true,
            ..handover::of_data()
        };
        transfer.hold();
        handover::run(self.client, &restore, Some(transfer)).map(drop)
    }
}
