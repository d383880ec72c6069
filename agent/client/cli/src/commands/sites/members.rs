//! `sites init`, `add`, `set`, `rm`, `join`, `leave` and `rekey`.

use super::directory::{Directory, RECOVERY_FILE, failed, write_private};
use super::{check, settings, show_progress, some_sites, spreadsheet};
use crate::args::command::Invocation;
use crate::client::{RequestBody, RequestError};
use crate::commands::{bundle, fleet};
use crate::output::exit::{self, CliResult, Exit};
use hyper::Method;
use skep_base::disk::Durability;
use skep_base::provision::{SETTINGS_FILE, SITE_CARD_FILE, SITE_FILE};
use skep_channel::Signer;
use skep_control::model::site::JobState;
use skep_control::sites::{Kind, Member, Roster, Settings, check_name};
use skep_http::FileServer;
use skep_images::bundle::SecretKey;
use skep_types::site::{SITE_PATH, STATUS_PATH, SiteStatus};
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const CARD_NOTE: &str = "Copy the files of one site into this directory: those of sites/NAME/founder \
    for its first board,\nand those of sites/NAME/member for its others.\n";

/// Returns the checked value of `--url`, which is empty for `none`.
fn parse_url(text: &str) -> CliResult<String> {
    if text == "none" {
        return Ok(String::new());
    }
    FileServer::new(text, "").map_err(|error| {
        if text.contains('@') {
            format!("--url: {error}; percent-encode a password, as %40 for @")
        } else {
            format!("--url: {error}")
        }
    })?;
    Ok(text.trim_end_matches('/').to_owned())
}

pub(super) fn init(inv: &Invocation) -> CliResult {
    let path = Path::new(&inv.operands[0]);
    let url = inv.flags.get("url").ok_or_else(|| {
        Exit::failure(
            "--url is required: give the URL at which a server will offer DIR/public, or none",
        )
    })?;
    let (recovery, recovery_text) = SecretKey::generate()?;
    let mut roster = Roster {
        skep_sites: 1,
        url: parse_url(url)?,
        recovery_key: recovery.public().to_string(),
        defaults: settings::from_flags(inv)?,
        ..Roster::default()
    };
    Signer::replace(&mut roster, &recovery, 0)?;
    let mut directory = Directory::create(path, roster)?;
    let recovery_file = path.join(RECOVERY_FILE);
    write_private(&recovery_file, recovery_text.as_bytes(), Durability::Synced)?;
    let card = path.join("card");
    fs::create_dir_all(&card).map_err(failed("mkdir", &card))?;
    for (name, text) in [
        (SETTINGS_FILE, fleet::NODE_SETTINGS),
        (SITE_CARD_FILE, CARD_NOTE),
    ] {
        write_private(&card.join(name), text.as_bytes(), Durability::Synced)?;
    }
    directory.publish()?;
    exit::print_line(&format!(
        "Wrote {dir}. Back it up, and keep all but {public} private.\n\
         Move {recovery} off this computer: only it can replace a stolen signing key. Next:\n  \
         skep sites add {dir} NAME\n  \
         skep card --from OS.img.xz --provision {card} -o site.img",
        dir = path.display(),
        public = directory.public().display(),
        recovery = recovery_file.display(),
        card = card.display(),
    ))
}

/// Returns the sites that the operands and `--from` name. A cell wins over a flag.
fn named_sites(
    inv: &Invocation,
    names: &[String],
    common: &Settings,
) -> CliResult<Vec<(String, Settings)>> {
    let mut sites: Vec<_> = names
        .iter()
        .map(|name| (name.clone(), common.clone()))
        .collect();
    if let Some(path) = inv.flags.get("from") {
        for (name, own) in spreadsheet::read(path)? {
            let mut settings = common.clone();
            settings.merge(&own);
            sites.push((name, settings));
        }
    }
    if sites.is_empty() {
        Err(Exit::failure("name a site, or a CSV file with --from"))
    } else {
        Ok(sites)
    }
}

pub(super) fn add(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let mut sites = named_sites(inv, &inv.operands[1..], &settings::from_flags(inv)?)?;
    let dir = directory.path.display().to_string();
    // A spreadsheet grows, and is given again.
    if inv.flags.changed("from") {
        let known = sites.extract_if(.., |(name, _)| directory.roster.sites.contains_key(name));
        if let count @ 1.. = known.count() {
            exit::warn(&format!(
                "{count} of the sites exist, and stay as they are: \"skep sites set {dir} --from\" changes them."
            ));
        }
    }
    // A stick's or a laptop's file system may ignore case.
    let taken = directory
        .roster
        .sites
        .keys()
        .map(|name| name.to_ascii_lowercase());
    let mut taken: BTreeSet<_> = taken.collect();
    for (name, settings) in &sites {
        check_name(name)?;
        if !taken.insert(name.to_ascii_lowercase()) {
            return Err(
                format!("{dir} has a site {name} already: \"skep sites set\" changes it").into(),
            );
        }
        let key = key_of_new_site(&directory, name)?;
        directory.roster.add(name, key, settings.clone());
    }
    let names: Vec<_> = sites.iter().map(|(name, _)| name.as_str()).collect();
    check::sites(&directory, &names)?;
    directory.settle()?;
    for (done, name) in names.iter().enumerate() {
        show_progress("Making the sites' keys", done, names.len());
        write_site(&directory, name)?;
    }
    if let Some(name) = names.first() {
        let example = directory.site_dir(if names.len() == 1 { name } else { "NAME" });
        exit::print_line(&format!(
            "Added {}. Copy the files of {} into the directory skep on the card of the first \
             board, and those of {} onto any others.",
            some_sites(&names),
            example.join("founder").display(),
            example.join("member").display(),
        ))?;
    }
    directory.publish()
}

/// A command that was killed, or a newer copy of the roster, may have left the site's directory. A
/// card may have its key by now, so that is kept.
fn key_of_new_site(directory: &Directory, name: &str) -> CliResult<String> {
    let dir = directory.site_dir(name);
    if !dir.exists() {
        return Ok(skep_channel::new_site_key()?);
    }
    let text = skep_provision::read_text(&directory.site_file(name)).unwrap_or_default();
    let left = skep_channel::parse_enrolment(&text).ok();
    let left =
        left.filter(|left| left.name == name && left.recovery_key == directory.roster.recovery_key);
    left.map(|left| left.key).ok_or_else(|| {
        format!(
            "{} exists and may hold a fleet's keys: move it away",
            dir.display()
        )
        .into()
    })
}

fn write_site(directory: &Directory, name: &str) -> CliResult {
    let dir = directory.site_dir(name);
    if dir.exists() {
        return Ok(());
    }
    // No site's name begins with a dot.
    let partial = directory.site_dir(".partial");
    let _ = fs::remove_dir_all(&partial);
    crate::sys::create_private_dir(&partial).map_err(failed("mkdir", &partial))?;
    let draft = partial.join(name);
    fleet::write_default(&draft)?;
    let enrolment = directory.enrolment(name)?;
    write_private(
        &draft.join("founder").join(SITE_FILE),
        enrolment.as_bytes(),
        Durability::Synced,
    )?;
    fs::rename(&draft, &dir).map_err(failed("rename", &draft))?;
    fs::remove_dir(&partial).map_err(failed("remove", &partial))
}

pub(super) fn set(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let mut given = settings::from_flags(inv)?;
    let operands = inv.operands[1..].iter().cloned();
    let (pairs, names): (Vec<_>, Vec<_>) = operands.partition(|text| text.contains('='));
    for pair in &pairs {
        let (name, value) = settings::split(pair)?;
        settings::set_value(&mut given, name, value)?;
    }
    let is_for_all = inv.flags.bool("all");
    let changes = match is_for_all {
        true if names.is_empty() && !inv.flags.changed("from") => vec![(String::new(), given)],
        true => {
            return Err(Exit::failure(
                "--all changes the defaults: name no site with it",
            ));
        }
        false => named_sites(inv, &names, &given)?,
    };
    let unset = inv.flags.list("unset");
    let url = inv.flags.get("url");
    if changes
        .iter()
        .all(|(_, given)| *given == Settings::default())
        && unset.is_empty()
        && url.is_none()
    {
        return Err(Exit::failure(
            "nothing is to be changed: give NAME=VALUE, or a flag",
        ));
    }
    match url {
        Some(url) if is_for_all => directory.roster.set_url(parse_url(url)?),
        Some(_) => {
            return Err(Exit::failure(
                "--url is the same for all sites: give --all with it",
            ));
        }
        None => {}
    }
    for (name, given) in &changes {
        let own = if is_for_all {
            &mut directory.roster.defaults
        } else {
            directory.member(name)?;
            &mut directory
                .roster
                .sites
                .entry(name.clone())
                .or_default()
                .settings
        };
        unset
            .iter()
            .try_for_each(|unset| remove_setting(own, unset, name))?;
        own.merge(given);
    }
    let changed = if is_for_all {
        directory
            .roster
            .sites
            .keys()
            .map(String::as_str)
            .collect::<Vec<_>>()
    } else {
        changes
            .iter()
            .map(|(name, _)| name.as_str())
            .collect::<Vec<_>>()
    };
    check::sites(&directory, &changed)?;
    check::warn_of_unused(&directory.roster, changes.iter().map(|(_, given)| given));
    let changed: Vec<_> = changed.into_iter().map(str::to_owned).collect();
    number_new_values(&mut directory, &changed, inv.flags.bool("now"))?;
    directory.publish()
}

/// Gives the sites with new values their jobs, and says where those will not simply apply.
fn number_new_values(directory: &mut Directory, names: &[String], is_urgent: bool) -> CliResult {
    let job_of = |member: &Member| {
        let state = member.status(Kind::Release).map(|status| status.state);
        (member.release.as_ref().map(|job| job.id), state)
    };
    let before: Vec<_> = names
        .iter()
        .map(|name| job_of(&directory.roster.sites[name]))
        .collect();
    directory.settle()?;
    let mut held = Vec::new();
    let mut failed = Vec::new();
    for (name, (id, state)) in names.iter().zip(before) {
        let member = directory.roster.sites.get_mut(name);
        let job = member.and_then(|member| member.release.as_mut());
        if let Some(job) = job.filter(|job| Some(job.id) != id) {
            job.ignores_window |= is_urgent;
            held.extend(job.is_held.then_some(name.as_str()));
            failed.extend((state == Some(JobState::Failed)).then_some(name.as_str()));
        }
    }
    if !held.is_empty() {
        exit::warn(&format!(
            "WARNING: {}: this waits until the site has reported the halt to \"skep sites step\"",
            some_sites(&held)
        ));
    }
    if !failed.is_empty() {
        exit::warn(&format!(
            "WARNING: {}: the release that has failed is tried again with this. \"skep sites \
             rollback\" or \"pin\" applies it to the one that runs",
            some_sites(&failed)
        ));
    }
    Ok(())
}

/// `site` is empty for the defaults.
fn remove_setting(settings: &mut Settings, name: &str, site: &str) -> CliResult {
    let tables = [
        &mut settings.values,
        &mut settings.secrets,
        &mut settings.labels,
    ];
    let owner = match site {
        "" => "the defaults have".to_owned(),
        _ => format!("site {site} has"),
    };
    match tables
        .into_iter()
        .filter_map(|table| table.remove(name))
        .count()
    {
        0 => Err(format!("--unset: {owner} no value, secret or label {name:?}").into()),
        _ => Ok(()),
    }
}

pub(super) fn remove(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let names: BTreeSet<_> = inv.operands[1..].iter().map(String::as_str).collect();
    names
        .iter()
        .try_for_each(|name| directory.member(name).map(drop))?;
    // The directory has the only admin key of the site's swarm. It goes first, so that a site which
    // is added under this name never gets the old keys.
    let removed = directory.path.join("removed");
    crate::sys::create_private_dir(&removed).map_err(failed("mkdir", &removed))?;
    for name in &names {
        let dir = directory.site_dir(name);
        let mut kept = (1..).map(|number| removed.join(format!("{name}.{number}")));
        if let Some(kept) = kept.find(|kept| !kept.exists()).filter(|_| dir.exists()) {
            fs::rename(&dir, kept).map_err(failed("rename", &dir))?;
        }
        directory.roster.sites.remove(*name);
    }
    directory.publish()?;
    exit::print_line(&format!(
        "Removed {}. The keys of each are in {}.",
        some_sites(&Vec::from_iter(names)),
        removed.display()
    ))
}

fn explain(error: RequestError) -> Exit {
    if error.is_not_found() {
        Exit::failure("this node or its leader is too old for sites: run `skep swarm upgrade`")
    } else {
        error.into()
    }
}

pub(super) fn join(inv: &Invocation) -> CliResult {
    let directory = Directory::open(inv)?;
    let name = &inv.operands[1];
    let enrolment = RequestBody::Json(directory.enrolment(name)?);
    // With a wrong target, one shop would get another's values and secrets.
    let status: SiteStatus = inv.client.get_as(STATUS_PATH).map_err(explain)?;
    if !["", name].contains(&status.name.as_str()) {
        return Err(Exit::failure(format!(
            "the swarm at {} is the site {}: run \"skep sites leave\" first, or choose another swarm",
            inv.client.host(),
            status.name
        )));
    }
    inv.client
        .request(Method::POST, SITE_PATH, enrolment)
        .map_err(explain)?;
    exit::print_line(&format!(
        "The swarm at {} is now the site {name}. \"skep sites ls {}\" shows its first report.",
        inv.client.host(),
        directory.path.display()
    ))
}

pub(super) fn leave(inv: &Invocation) -> CliResult {
    inv.client.delete(SITE_PATH).map_err(explain)?;
    exit::print_line(&format!(
        "The swarm at {} takes no more orders. Its services keep running.",
        inv.client.host()
    ))
}

pub(super) fn rekey(inv: &Invocation) -> CliResult {
    let mut directory = Directory::open(inv)?;
    let recovery = bundle::create::read_secret_key(&inv.operands[1])?;
    let generation = directory.roster.generation + 1;
    Signer::replace(&mut directory.roster, &recovery, generation)?;
    directory.publish()?;
    exit::print_line("A site refuses the old key once it has an order of the new one.")
}
