//! The `sites` commands: their flags, and what they print. `skep_sites` does the work.

mod check;
mod list;
mod members;
mod plan;
mod release;
mod rollouts;
mod run;
mod runnable;
mod set;
mod settings;

use crate::args::command::{Arity, Command, Invocation};
use std::path::Path;

const NOW_FLAG: &str = ". now bool Do not wait for the sites' update windows";
const DRY_RUN_FLAG: &str = ". dry-run bool Print the plan, and change nothing";
const OLD_SECRETS_FLAG: &str =
    ". old-secrets bool Also bring back the secrets that have been replaced since";
const PASSPHRASE_FLAG: &str =
    ". passphrase-file string Read the passphrase of the bundle's own secrets from here";
const CHANNEL_FLAGS: &str = "\
. upload string Where skep uploads the channel by itself: https://USER:PASSWORD@HOST/PATH for WebDAV, or s3+https://KEY:SECRET@HOST/BUCKET
. webhook string Where \"sites step\" sends alerts (\"\" for nowhere)";
const PUBLIC_FLAG: &str =
    ". public list Allow the bundle to hold the secret or the env file with this name";
const FORCE_FLAG: &str = ". force bool Replace the orders of a newer copy of the directory, with this one's values and secrets";
const WAVE_FLAGS: &str = "\
. waves string The order of the sites, as labels, or growing shares or numbers: ring=test,10%,100% (default: the last such list if skep uploads, or else all at once)
. soak duration Time for which a wave must work before the next one opens (default 1h)
. max-failures string Number or share of the open waves' sites that may fail or be silent (default 0)";

pub(super) const COMMANDS: &[Command] = &[
    Command::new(
        &["sites init"],
        "[OPTIONS] DIR",
        "Make the keys and the directory of a new channel",
        Arity::Exactly(1),
        &[
            ". url string Where the sites find the channel, with their own user, or none if only USB sticks carry it",
            CHANNEL_FLAGS,
            settings::POLL_FLAGS,
        ],
        members::init,
    ),
    Command::new(
        &["sites add"],
        "[OPTIONS] DIR [SITE...]",
        "Add sites, and write the provisioning directories of each to DIR/sites/SITE",
        Arity::AtLeast(1),
        &[settings::SITE_FLAGS, settings::POLL_FLAGS],
        members::add,
    ),
    Command::new(
        &["sites set"],
        "[OPTIONS] DIR [SITE] [NAME=VALUE...]",
        "Change a site's values, secrets, labels and settings",
        Arity::AtLeast(1),
        &[
            "\
. all bool Change the defaults, which hold wherever a site has no setting of its own
. unset list Remove the value, secret or label with this name
. url string With --all: move the channel. Each site tries the new URL before it keeps it
. accept-key string After a rekey: seal the site's orders to the card with this fingerprint, or unseal them with none
. accept-new-card bool End the state replaced: the site goes on with the data that it has now",
            CHANNEL_FLAGS,
            WAVE_FLAGS,
            NOW_FLAG,
            DRY_RUN_FLAG,
            FORCE_FLAG,
            settings::SITE_FLAGS,
            settings::POLL_FLAGS,
        ],
        set::run,
    ),
    Command::new(
        &["sites rm", "sites remove"],
        "[OPTIONS] DIR SITE [SITE...]",
        "Write no more orders for sites. They keep running",
        Arity::AtLeast(2),
        &[". undo bool Bring back sites that this directory has removed, with their keys and values", DRY_RUN_FLAG],
        members::remove,
    ),
    Command::new(
        &["sites join"],
        "DIR SITE",
        "Make the swarm that this client reaches one of the sites",
        Arity::Exactly(2),
        &[],
        members::join,
    ),
    Command::new(
        &["sites leave"],
        "",
        "Make the swarm that this client reaches take no more orders",
        Arity::Exactly(0),
        &[],
        members::leave,
    ),
    Command::new(
        &["sites fingerprint"],
        "",
        "Print the fingerprint of the site that this client reaches, for \"sites set --accept-key\"",
        Arity::Exactly(0),
        &[],
        members::fingerprint,
    ),
    Command::new(
        &["sites rekey"],
        "DIR RECOVERY_KEY",
        "Shut out whoever has the present keys: sign the orders with a new one, and seal them to each site's own",
        Arity::Exactly(2),
        &[],
        members::rekey,
    ),
    Command::new(
        &["sites release"],
        "[OPTIONS] DIR [BUNDLE]",
        "Build this directory's project or take a bundle, check it for every site, and give it to the first wave",
        Arity::Between(1, 2),
        &[
            WAVE_FLAGS,
            NOW_FLAG,
            DRY_RUN_FLAG,
            "\
. set list Change a default value together with the release (NAME=VALUE)
. secret list Change a default secret together with the release (NAME=FILE)",
            OLD_SECRETS_FLAG,
            release::PROJECT_FLAGS,
            PASSPHRASE_FLAG,
            PUBLIC_FLAG,
            FORCE_FLAG,
        ],
        release::run,
    ),
    Command::new(
        &["sites upgrade"],
        "[OPTIONS] DIR FILE [FILE...]",
        "Upgrade the sites' agents from release archives, in waves",
        Arity::AtLeast(2),
        &[WAVE_FLAGS, NOW_FLAG, crate::opts::releases::TRIAL_FLAGS],
        rollouts::upgrade,
    ),
    Command::new(
        &["sites step"],
        "DIR",
        "Read the reports, and open the next wave or halt, and send alerts. Exits with 1 on a halt or an error",
        Arity::Exactly(1),
        &[],
        rollouts::step,
    ),
    Command::new(
        &["sites halt"],
        "DIR",
        "Open no more waves, and hold the sites that have not begun",
        Arity::Exactly(1),
        &[],
        rollouts::halt,
    ),
    Command::new(
        &["sites rollback"],
        "[OPTIONS] DIR",
        "Undo the last change: of values or secrets, a release or an upgrade",
        Arity::Exactly(1),
        &[
            ". release bool Undo the last release, and keep the values and secrets that were set after it",
            OLD_SECRETS_FLAG,
            DRY_RUN_FLAG,
            NOW_FLAG,
        ],
        rollouts::roll_back,
    ),
    Command::new(
        &["sites pin"],
        "[OPTIONS] DIR SITE [BUNDLE]",
        "Leave a site out of releases and upgrades, with its present release or with this one",
        Arity::Between(2, 3),
        &[
            ". remove bool Remove the pin: the site gets what the others have",
            OLD_SECRETS_FLAG,
            DRY_RUN_FLAG,
            NOW_FLAG,
            PASSPHRASE_FLAG,
            PUBLIC_FLAG,
            FORCE_FLAG,
        ],
        rollouts::pin,
    ),
    Command::new(
        &["sites run"],
        "[OPTIONS] DIR [SITE...] -- COMMAND [ARG...]",
        "Have sites run one command of skep, at most once",
        Arity::AtLeast(1),
        &["\
. all bool Run it at every site
f filter list Run it at the sites that \"sites ls\" lists with this filter
. wait bool Print each site's result as it arrives, and exit with 1 unless all have succeeded
. withdraw bool Withdraw the commands that the sites have not begun"],
        run::run,
    ),
    Command::new(
        &["sites check"],
        "DIR",
        "Try the channel's server as a site and as this computer would",
        Arity::Exactly(1),
        &[],
        check::run,
    ),
    Command::new(
        &["sites pull"],
        "DIR [SITE...]",
        "Download what colleagues have added: the files for sites' cards, and without SITE all bundles",
        Arity::AtLeast(1),
        &[],
        members::pull,
    ),
    Command::new(
        &["sites ls", "sites list"],
        "[OPTIONS] DIR [SITE]",
        "Read the reports, and list the sites or show one. Exits with 1 on trouble",
        Arity::Between(1, 2),
        &["\
. doctor bool Have SITE send the output of doctor and the ends of its logs with its next report
f filter list List only some sites, which alone decide the exit code: state, trouble, name, label, release or condition, as KEY=VALUE or KEY!=VALUE
. format string Format output using a template, table TEMPLATE, or json
q quiet bool Print only the names"],
        list::run,
    ),
];

/// Returns the sites' directory, which is the first operand.
fn dir(inv: &Invocation) -> &Path {
    Path::new(&inv.operands[0])
}
