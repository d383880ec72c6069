//! Writes the provisioning directories of a new fleet, and its admin key.

use skep_base::disk::{self, io_error};
use skep_base::error::{Error, Result};
use skep_base::provision::{self, FleetKeys, MANAGERS_DEFAULT};
use skep_console::draft;
use skep_console::exit::{CliResult, Exit};
use skep_images::bundle::PublicKey;
use skep_model::access_key::check_name;
use skep_provision::keys::{Card, Keys, read_card};
use skep_provision::settings::Settings;
use skep_remote::KeyFile;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

pub const ADMIN_FILE: &str = "admin.access";

pub const ROLES: [&str; 2] = ["founder", "member"];

/// The part of `skep.toml` that every node has.
pub const NODE_SETTINGS: &str = r#"# The settings of one skep node. The agent reads them each time it starts.
# It lists any mistakes in skep-errors.txt, beside this file.
# To use an example, remove the # before it.

# The board's name. {serial} is the end of its serial number, and {mac} the end
# of its MAC address. Without this line, the board keeps the name that it has.
hostname = "skep-{serial}"

# Where to look for managers besides the local network, as HOST or HOST:PORT.
#manager-addresses = ["192.168.1.20", "gateway.local:2377"]

# Labels of this node, for constraints such as engine.labels.room==kitchen.
[labels]
#room = "kitchen"

# Flags of "skep agent", without the leading dashes. See "skep agent --help".
[agent]
#image-rate = "2m"
#json-logs = true
#insecure-registry = ["registry.lan:5000"]
"#;

/// What the founder gets. The caller has checked it.
pub struct Fleet {
    /// The `[swarm]` table of the founder's `skep.toml`.
    pub swarm_settings: String,
    /// The bundles, by their file names in the founder's directory.
    pub bundles: BTreeMap<String, PathBuf>,
    pub passphrase: Option<String>,
}

/// Returns the `[swarm]` table of the founder's settings.
pub fn swarm_table(
    managers: i64,
    keys: &[PublicKey],
    expires: Option<&str>,
    uses: Option<i64>,
) -> String {
    let expires = match expires {
        Some(text) => format!("token-expires = \"{text}\""),
        None => "#token-expires = \"720h\"".to_owned(),
    };
    let uses = match uses {
        Some(uses) => format!("token-uses = {uses}"),
        None => "#token-uses = 20".to_owned(),
    };
    let keys: Vec<String> = keys.iter().map(|key| format!("\"{key}\"")).collect();
    format!(
        "
# The swarm that this board founds. These settings apply once.
[swarm]
# Autopilot promotes members until the swarm has this many managers.
managers = {managers}
# Minisign public keys. If there are any, the swarm takes only bundles that one of them signed.
bundle-keys = [{}]
# How long the members' token is valid after the founding, and how many nodes it admits.
{expires}
{uses}
",
        keys.join(", ")
    )
}

/// Writes what `fleet init DIR` does without flags, but does not import the admin key.
pub fn write_default(dir: &Path) -> CliResult {
    let fleet = Fleet {
        swarm_settings: swarm_table(MANAGERS_DEFAULT, &[], None, None),
        bundles: BTreeMap::new(),
        passphrase: None,
    };
    write(dir, &fleet).map_err(|error| Exit::failure(error.message))
}

/// Writes both directories under temporary names first, so that a failure leaves neither.
pub fn write(dir: &Path, fleet: &Fleet) -> Result<()> {
    let keys = skep_ca::create_fleet_keys()?;
    fs::create_dir_all(dir).map_err(|error| io_error("mkdir", dir, &error))?;
    let partial = ROLES.map(|role| dir.join(format!("{role}.{}.partial", std::process::id())));
    let admin = write_admin_key(dir, &keys.certificate_pem)?;
    let written = fill(&partial, fleet, &keys, &admin).and_then(|()| {
        for dir in &partial {
            read_provisioning(dir).map_err(|error| Error::invalid(error.message))?;
        }
        for (from, role) in partial.iter().zip(ROLES) {
            fs::rename(from, dir.join(role)).map_err(|error| io_error("rename", from, &error))?;
        }
        disk::sync_dir(dir).map_err(|error| io_error("sync", dir, &error))
    });
    if written.is_err() {
        let _ = fs::remove_file(dir.join(ADMIN_FILE));
        for path in &partial {
            let _ = fs::remove_dir_all(path);
        }
    }
    written
}

fn fill(
    [founder, member]: &[PathBuf; 2],
    fleet: &Fleet,
    keys: &FleetKeys,
    admin: &str,
) -> Result<()> {
    let swarm_settings = [&fleet.swarm_settings, admin].concat();
    let put = |dir: &Path, name: &str, text: &str| {
        draft::write_private(&dir.join(name), text)
            .map_err(|error| Error::internal(error.to_string()))
    };
    for (dir, more) in [(founder, swarm_settings.as_str()), (member, "")] {
        let created = skep_console::sys::create_private_dir(dir);
        created.map_err(|error| io_error("mkdir", dir, &error))?;
        put(
            dir,
            provision::SETTINGS_FILE,
            &[NODE_SETTINGS, more].concat(),
        )?;
        put(
            dir,
            provision::TOKEN_FILE,
            &format!("{}\n", keys.worker_token),
        )?;
    }
    for (name, from) in &fleet.bundles {
        let copied = draft::write_with(&founder.join(name), |file| {
            io::copy(&mut File::open(from)?, file)?;
            Ok(())
        });
        copied.map_err(|exit| Error::internal(exit.message))?;
    }
    if let Some(passphrase) = &fleet.passphrase {
        put(founder, provision::PASSPHRASE_FILE, passphrase)?;
    }
    put(founder, provision::FOUNDER_FILE, &keys.founder_pem)
}

/// A fleet is named after its directory.
pub fn fleet_name(dir: &Path) -> String {
    let dir = dir.canonicalize().unwrap_or_default();
    let name = dir.file_name().and_then(|name| name.to_str());
    name.filter(|name| check_name(name).is_ok())
        .unwrap_or("fleet")
        .to_owned()
}

/// Writes the admin key into `dir`. Returns the lines for the founder's `[swarm]` table.
fn write_admin_key(dir: &Path, ca_certificate: &str) -> io::Result<String> {
    let key = KeyFile::generate(&fleet_name(dir), ca_certificate)?;
    draft::write_new_private(&dir.join(ADMIN_FILE), &key.to_text()?)?;
    Ok(format!(
        "# The digest of the public half of {ADMIN_FILE}, the swarm's first access key.\n\
         admin-key = \"{}\"\n",
        key.id()?
    ))
}

/// Reads a provisioning directory as a board does: the settings, and the keys if there are any.
pub fn read_provisioning(dir: &Path) -> CliResult<(Settings, Option<Keys>)> {
    let checked = skep_provision::check_settings(dir, &["agent".into()], |_| Ok(()));
    let (_, settings) = checked.map_err(|mistakes| mistakes.join("\n"))?;
    match read_card(dir, "").map_err(|error| error.message)? {
        Card::New(_, keys) => Ok((settings, Some(keys))),
        Card::NoToken | Card::Used => Ok((settings, None)),
    }
}
