//! Makes a channel, and changes what all its sites have in common: its URLs, webhook and signing key.

use crate::directory::{Directory, RECOVERY_FILE, write_private};
use crate::sharing::{OnConflict, REKEYED_FORMAT, change};
use crate::{reports, survey};
use skep_base::disk::Durability;
use skep_channel::Signer;
use skep_console::exit::{CliResult, Exit};
use skep_http::{FileServer, Webhook};
use skep_images::bundle::SecretKey;
use skep_model::site::Command;
use skep_site_control::{Rekeying, Roster, Settings};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The settings of a channel. `None` leaves one as it is.
#[derive(Clone, Copy, Default)]
pub struct ChannelOptions<'a> {
    /// Where the sites find the channel, or `none` if only sticks carry it.
    pub url: Option<&'a str>,
    pub upload: Option<&'a str>,
    /// Empty for no webhook.
    pub webhook: Option<&'a str>,
}

/// The files of a new channel that its owner must know of.
pub struct Created {
    pub recovery_key: PathBuf,
    /// What a colleague needs, if skep uploads.
    pub shared_key: Option<PathBuf>,
    pub public: PathBuf,
    /// The provisioning directory of the card image.
    pub card: PathBuf,
}

pub struct Rekeyed {
    /// The commands that had not begun, by site.
    pub withdrawn: BTreeMap<String, Vec<Command>>,
    pub sites: BTreeMap<String, Rekeying>,
    /// What the colleagues need again, if skep uploads.
    pub shared_key: Option<PathBuf>,
}

/// Returns the checked value of a flag with a channel's URL, which is empty for `none`.
pub(crate) fn parse_url(flag: &str, text: &str) -> CliResult<String> {
    if text == "none" {
        return Ok(String::new());
    }
    FileServer::new(text, "").map_err(|error| {
        if text.contains('@') {
            format!("{flag}: {error}; percent-encode a password, as %40 for @")
        } else {
            format!("{flag}: {error}")
        }
    })?;
    Ok(text.trim_end_matches('/').to_owned())
}

/// The roster must have `options.url` already, because the upload's user is compared with that one.
pub(crate) fn set_upload_and_webhook(
    directory: &mut Directory,
    options: &ChannelOptions<'_>,
) -> CliResult {
    if let Some(webhook) = options.webhook {
        if !webhook.is_empty() {
            Webhook::parse(webhook).map_err(|error| format!("--webhook: {error}"))?;
        }
        webhook.clone_into(&mut directory.roster.alerts.webhook);
        // A receiver knows an open alert by this name, so a colleague's directory does not change it.
        if directory.roster.alerts.fleet.is_empty() {
            directory.roster.alerts.fleet = directory.last_component()?;
        }
    }
    let upload = options
        .upload
        .map(|url| parse_url("--upload", url))
        .transpose()?;
    if upload.as_deref() == Some("") {
        return Err(Exit::failure(
            "--upload takes a URL: a channel that colleagues share stays shared",
        ));
    }
    let present = directory.shared.as_ref().map(|shared| &shared.key.upload);
    let credentials = |url: &str| {
        let (_, rest) = url.split_once("://")?;
        rest.rsplit_once('@')
            .map(|(credentials, _)| credentials.to_owned())
    };
    let of_owner = upload.as_ref().or(present).and_then(|url| credentials(url));
    if of_owner.is_some() && of_owner == credentials(&directory.roster.url) {
        return Err(Exit::failure(
            "--url has the user of --upload, so one stolen card could delete every order: give the \
             sites a user who may write only to reports/",
        ));
    }
    if let Some(url) = upload {
        let is_move = directory
            .shared
            .as_ref()
            .is_some_and(|shared| !shared.is_at(&url));
        // The sites would go on polling a server that gets no more orders.
        if is_move && options.url.is_none() && !directory.roster.url.is_empty() {
            return Err(Exit::failure(
                "--upload names another place: give --url too, where the sites find that",
            ));
        }
        directory.set_upload(&url)?;
        directory.try_upload()?;
    }
    Ok(())
}

/// Makes the keys and the directory of a new channel.
pub fn init(path: &Path, options: &ChannelOptions<'_>, defaults: Settings) -> CliResult<Created> {
    let url = options.url.ok_or_else(|| {
        Exit::failure(
            "--url is required: give the URL at which the sites will find the channel, or none",
        )
    })?;
    let (recovery, recovery_text) = SecretKey::generate()?;
    let mut roster = Roster {
        skep_sites: 1,
        url: parse_url("--url", url)?,
        recovery_key: recovery.public().to_string(),
        defaults,
        ..Roster::default()
    };
    Signer::replace(&mut roster, &recovery, 0)?;
    let mut directory = Directory::create(path, roster)?;
    set_upload_and_webhook(&mut directory, options)?;
    let recovery_file = path.join(RECOVERY_FILE);
    write_private(&recovery_file, recovery_text.as_bytes(), Durability::Synced)?;
    let card = directory.write_card_dir()?;
    directory.publish()?;
    Ok(Created {
        recovery_key: recovery_file,
        shared_key: directory.shared_key_file(),
        public: directory.public(),
        card,
    })
}

impl Directory {
    /// Shuts the holders of earlier rosters out of one site, as far as that is possible.
    pub(crate) fn rekey_site(&mut self, name: &str) -> CliResult<Rekeying> {
        self.roster.skep_sites = REKEYED_FORMAT;
        let passphrase = skep_channel::new_site_key()?;
        Ok(self.roster.rekey_site(name, passphrase, self.now))
    }
}

/// Replaces the key that signs the orders, and the one that opens the shared roster. Seals each
/// site's orders to its own key.
pub fn rekey(dir: &Path, recovery: &SecretKey) -> CliResult<Rekeyed> {
    change(dir, OnConflict::Merge, |directory| {
        // The colleague may have written any report by now, so none replaces a key that is known.
        let sites = directory.roster.sites.iter();
        let unknown = sites.filter(|(_, member)| member.pin.fingerprint().is_none());
        let unknown: Vec<_> = unknown.map(|(name, _)| name.clone()).collect();
        let unknown: Vec<_> = unknown.iter().map(String::as_str).collect();
        reports::read_or_warn(directory, Some(&unknown));
        let generation = directory.roster.generation + 1;
        Signer::replace(&mut directory.roster, recovery, generation)?;
        directory.roster.skep_sites = REKEYED_FORMAT;
        let names: Vec<_> = directory.roster.sites.keys().cloned().collect();
        let mut rekeyed = BTreeMap::new();
        for name in names {
            rekeyed.insert(name.clone(), directory.rekey_site(&name)?);
        }
        // The new signing key is in the roster, which the holder of the old shared key could read.
        if let Some(shared) = &mut directory.shared {
            let former = std::mem::replace(&mut shared.key.key, skep_channel::new_site_key()?);
            shared.key.former_key.get_or_insert(former);
        }
        // The holder of the old key may have requested these.
        let sites = directory.roster.sites.iter_mut();
        let withdrawn = sites
            .map(|(name, member)| (name.clone(), member.withdraw_commands()))
            .collect();
        directory.publish()?;
        survey::warn_of_exposure(&directory.roster, dir);
        Ok(Rekeyed {
            withdrawn,
            sites: rekeyed,
            shared_key: directory.shared_key_file(),
        })
    })
}
