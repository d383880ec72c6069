//! The flags that `stack rollback` and `compose rollback` share.

use crate::args::flags::Flags;
use skep_console::exit::{CliResult, Exit};
use skep_data::rollback::{Data, Rollback};
use skep_model::replication::WaysBack;

pub(crate) const ROLLBACK_FLAGS: &str = "\
d detach bool Do not wait for the services to converge
f force bool Do not prompt for confirmation of --with-data
. point string With --with-data, take this restore point
q quiet bool Suppress progress output
. with-data bool Also return its replicated volumes to the point before the release that is undone";

/// Reads [`ROLLBACK_FLAGS`].
pub(crate) fn rollback_from_flags<'a>(
    flags: &Flags,
    ways_back: WaysBack<'a>,
) -> CliResult<Rollback<'a>> {
    let data = if flags.bool("with-data") {
        let point = flags.str("point").to_owned();
        Data::Returns { point }
    } else if flags.changed("point") {
        return Err(Exit::failure("--point needs --with-data"));
    } else {
        Data::Stays
    };
    Ok(Rollback {
        ways_back,
        revision: None,
        data,
        is_forced: flags.bool("force"),
        detaches: flags.bool("detach"),
        is_quiet: flags.bool("quiet"),
    })
}
