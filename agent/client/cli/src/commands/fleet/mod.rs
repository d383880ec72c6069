//! `fleet init`, which writes the provisioning directories of a new fleet and needs no agent, and
//! `fleet member`, which writes one for a fleet that runs.
//!
//! Invariant: `fleet init` checks all its input before it writes, and never replaces the keys of an
//! existing fleet.

pub(super) mod clock;
pub(super) mod takeover;

use crate::args::command::{Arity, Command, Invocation};
use crate::args::flags::Flags;
use skep_base::disk::io_error;
use skep_base::provision::{self, MANAGERS, MANAGERS_DEFAULT};
use skep_bundle::stack_file::StackFile;
use skep_client::host::Host;
use skep_client::{Client, first_target, fleets};
use skep_console::draft;
use skep_console::exit::{self, CliResult, Exit};
use skep_console::notices;
use skep_images::bundle::{Bundle, PublicKey};
use skep_project::PassphraseSource;
use skep_project::files::known_passphrases;
use skep_project::fleet::{self, ADMIN_FILE, Fleet, NODE_SETTINGS, ROLES, fleet_name, swarm_table};
use skep_project::keys::parse_keys;
use skep_project::preflight;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub(super) const COMMANDS: &[Command] = &[Command::new(
    &["fleet init"],
    "[OPTIONS] DIR",
    "Write the provisioning directories DIR/founder and DIR/member of a new fleet",
    Arity::Exactly(1),
    &["\
. bundle list The founder deploys this bundle; repeatable
. bundle-key list The swarm takes only bundles signed by this minisign public key or the one in this file; repeatable
. managers uint Number of managers that autopilot keeps (default 3)
. passphrase-file string Read the passphrase of the bundles' secrets from here
. token-expires duration The members' token expires this long after the swarm is founded
. token-uses uint The members' token admits this many nodes"],
    init,
),
Command::new(
    &["fleet member"],
    "DIR",
    "Write the provisioning directory of a new board, or renew the token in one",
    Arity::Exactly(1),
    &[],
    member,
)];

fn init(inv: &Invocation) -> CliResult {
    let dir = Path::new(&inv.operands[0]);
    let [founder, member] = ROLES.map(|role| dir.join(role));
    if let Some(path) = [&founder, &member, &dir.join(ADMIN_FILE)]
        .iter()
        .find(|path| path.exists())
    {
        return Err(Exit::failure(format!(
            "{} exists and may hold a fleet's keys: remove it or choose another directory",
            path.display()
        )));
    }
    let fleet = fleet_from_flags(&inv.flags)?;
    fleet::write(dir, &fleet).map_err(|error| Exit::failure(error.message))?;
    if let Some(passphrase) = &fleet.passphrase {
        known_passphrases::remember(passphrase);
    }
    exit::print_line(&format!(
        "Wrote {}, for exactly one board, and {}, for all others.\n\
         Both hold keys of the fleet: keep them private. Their settings are in {}.\n{}",
        founder.display(),
        member.display(),
        provision::SETTINGS_FILE,
        adopt(inv.client.host(), dir)
    ))
}

fn member(inv: &Invocation) -> CliResult {
    let dir = Path::new(&inv.operands[0]);
    write_member(&inv.client, dir)?;
    exit::print_line(&format!(
        "Wrote {0}. It holds the worker token of {1}: keep it private.\n\
         `skep swarm join-token worker` shows whether that token has limits. Next:\n  \
         skep card --from OS.img.xz --provision {0} -o member.img",
        dir.display(),
        inv.client.host()
    ))
}

fn write_member(client: &Client, dir: &Path) -> CliResult {
    let settings = dir.join(provision::SETTINGS_FILE);
    let is_empty = fs::read_dir(dir).map_or(!dir.exists(), |mut entries| entries.next().is_none());
    if dir.join(provision::FOUNDER_FILE).exists() || !is_empty && !settings.exists() {
        return Err(Exit::failure(format!(
            "{} is not a member's directory: name one, or a new directory",
            dir.display()
        )));
    }
    let swarm = client.inspect_swarm()?;
    let token = swarm.join_tokens.unwrap_or_default().worker;
    if token.is_empty() {
        return Err(Exit::failure(
            "the swarm does not show its token to this client: use an admin's key",
        ));
    }
    skep_console::sys::create_private_dir(dir)
        .map_err(|error| io_error("mkdir", dir, &error).message)?;
    // The owner may have edited them.
    if !settings.exists() {
        draft::write_private(&settings, NODE_SETTINGS)?;
    }
    draft::write_private(&dir.join(provision::TOKEN_FILE), &format!("{token}\n"))?;
    Ok(())
}

fn fleet_from_flags(flags: &Flags) -> CliResult<Fleet> {
    let keys = parse_keys(flags.list("bundle-key"))?;
    let source = PassphraseSource {
        file: flags.get("passphrase-file").map(str::to_owned),
    };
    let passphrase = match source.file {
        None => None,
        // The bundles exist already, and must open with the file that has sealed them.
        Some(_) if !flags.list("bundle").is_empty() => Some(source.read("")?.text),
        Some(_) => Some(source.read_new("")?),
    };
    Ok(Fleet {
        swarm_settings: swarm_settings(flags, &keys)?,
        bundles: check_bundles(flags.list("bundle"), &keys, passphrase.as_deref())?,
        passphrase,
    })
}

fn swarm_settings(flags: &Flags, keys: &[PublicKey]) -> CliResult<String> {
    let number = |flag: &str| flags.changed(flag).then(|| flags.int(flag).unwrap_or(0));
    let managers = number("managers").unwrap_or(MANAGERS_DEFAULT);
    if !MANAGERS.contains(&managers) {
        let (min, max) = MANAGERS.into_inner();
        let message = format!("--managers must be from {min} to {max}");
        return Err(Exit::failure(message));
    }
    if managers % 2 == 0 {
        notices::warn(crate::health::even_managers_risk(managers.unsigned_abs()));
    }
    let expires = match flags.get("token-expires") {
        Some(text) => {
            provision::check_token_lifetime(text)
                .map_err(|error| format!("--token-expires: {error}"))?;
            Some(text)
        }
        None => None,
    };
    let uses = number("token-uses");
    if uses.is_some_and(|uses| uses < 1) {
        return Err(Exit::failure("--token-uses must be at least 1"));
    }
    Ok(swarm_table(managers, keys, expires, uses))
}

fn check_bundles(
    paths: &[String],
    keys: &[PublicKey],
    passphrase: Option<&str>,
) -> CliResult<BTreeMap<String, PathBuf>> {
    let mut bundles = BTreeMap::<String, (&Path, Bundle)>::new();
    for path in paths {
        // Without keys first, so that a wrong signature does not get this advice.
        Bundle::open(Path::new(path), &[]).map_err(|error| {
            format!("{error}\n--bundle takes a whole file from \"skep bundle create\"")
        })?;
        let opened = Bundle::open(Path::new(path), keys)?;
        let with_path = |message: String| Exit::failure(format!("{path}: {message}"));
        let file = StackFile::parse(opened.stack()?);
        let stack = file.and_then(|file| file.name(Path::new(path), None));
        let stack = &stack.map_err(with_path)?;
        let name = format!("{stack}.skep");
        // FAT ignores case.
        if bundles
            .keys()
            .any(|other| other.eq_ignore_ascii_case(&name))
        {
            let message = format!("another bundle has the stack name {stack}: rename one");
            return Err(with_path(message));
        }
        preflight::check(&opened, stack, passphrase, &[])
            .map_err(|error| with_path(error.message))?;
        bundles.insert(name, (Path::new(path), opened));
    }
    preflight::rehearse(bundles.values().map(|(path, bundle)| (*path, bundle)))?;
    Ok(bundles
        .into_iter()
        .map(|(name, (path, _))| (name, path.into()))
        .collect())
}

/// Imports the admin key of the fleet in `dir`, and returns what to do next.
fn adopt(current: &Host, dir: &Path) -> String {
    let [key, founder, member] =
        [ADMIN_FILE, "founder", "member"].map(|name| quoted(&dir.join(name)));
    let name = fleet_name(dir);
    let imported =
        fleets::read_key(&dir.join(ADMIN_FILE)).and_then(|key| fleets::import(&name, &key));
    // The directories are written, and are of use without the import.
    let selection = match imported {
        Ok(()) if first_target::choose(current, &name) => {
            notices::note(format!(
                "Commands on this computer now go to the fleet {name}."
            ));
            String::new()
        }
        Ok(()) => format!(
            "  skep use {name}
"
        ),
        Err(error) => {
            notices::warn(format!("the key is not imported: {error}"));
            format!(
                "  skep access import --name NAME {key}
  skep use NAME
"
            )
        }
    };
    format!(
        "{key} is your key to the fleet: back it up, and put it on no card.

Next, make the two images, flash them, and switch the boards on:
  skep card --from OS.img.xz --provision {founder} -o founder.img
  skep card --from OS.img.xz --provision {member} -o member.img
Then find the fleet, and deploy from your Compose project's directory:
{selection}  skep status --wait 5m
  skep compose up -d"
    )
}

fn quoted(path: &Path) -> String {
    match path.display().to_string() {
        text if text.contains(' ') => format!("\"{text}\""),
        text => text,
    }
}
