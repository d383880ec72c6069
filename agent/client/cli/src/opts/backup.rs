//! The flags that name a backup to read.

use crate::args::flags::Flags;
use crate::opts::passphrase;
use skep_console::exit::{CliResult, Exit};
use skep_data::restore::SwarmRestoreOptions;
use skep_data::source::BackupFile;
use skep_model::nightly::without_credentials;

/// The flags that `swarm init` has for a restore.
pub(crate) const RESTORE_FLAGS: &str = "\
# Restore
. restore string Revive the swarm from this backup
. passphrase-file string Read the backup's passphrase from this file, not from standard input
. skip-images bool Leave out the backup's images
. skip-volumes bool Leave out the backup's volumes";

/// The flags of `swarm init` that a restore cannot honor.
const NOT_WITH_RESTORE: [&str; 4] = [
    "data-path-port",
    "default-addr-pool",
    "default-addr-pool-mask-length",
    "force-new-cluster",
];

pub(crate) fn file(flags: &Flags, path: &str) -> BackupFile {
    BackupFile {
        path: without_credentials(path),
        operand: path.to_owned(),
        lists_all: false,
        passphrase: passphrase::source(flags),
        is_quiet: false,
    }
}

/// Returns the value of `--max-pause`, if it is given.
pub(crate) fn max_pause_ms(flags: &Flags) -> CliResult<Option<u32>> {
    let in_range = |nanos: i64| {
        u32::try_from(nanos / 1_000_000)
            .ok()
            .filter(|millis| (1..=3_600_000).contains(millis))
    };
    let checked = |nanos| {
        in_range(nanos).ok_or_else(|| Exit::failure("--max-pause must be between 1ms and 1h"))
    };
    flags.duration("max-pause").map(checked).transpose()
}

pub(crate) fn swarm_restore(flags: &Flags) -> CliResult<SwarmRestoreOptions> {
    if let Some(flag) = NOT_WITH_RESTORE.iter().find(|flag| flags.changed(flag)) {
        return Err(format!("--{flag} cannot be used with --restore").into());
    }
    Ok(SwarmRestoreOptions {
        file: file(flags, flags.str("restore")),
        skips_images: flags.bool("skip-images"),
        skips_volumes: flags.bool("skip-volumes"),
    })
}
