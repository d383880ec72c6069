//! Finds the backup that the owner means by `DEST` or `DEST#NAME`, and opens it.

use super::board::{self, BoardFiles};
use super::server::Server;
use crate::source::Metered;
use skep_backup::destination::{
    Archive, Data, Directory, Files, Found, Series, Snapshot, Version, choice,
};
use skep_backup::reader::{Locked, Opened, SharedSections, unreadable};
use skep_backup::sections::{Section, Sections};
use skep_bundle::passphrase::Passphrase;
use skep_client::Answer as _;
use skep_client::Client;
use skep_client::host::{Host, HostFlags};
use skep_console::exit::{CliResult, Exit};
use skep_console::meter::Meter;
use skep_console::notices;
use skep_console::text::printable;
use skep_console::time::Timestamp;
use skep_console::units::human_size;
use skep_console::{files, table};
use skep_model::nightly::{is_url, without_credentials};
use skep_types::nightly::{SITE_DESTINATION_VARIABLE, SITE_PASSPHRASES_VARIABLE};
use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

/// In a command of `sites run`, this operand is the site's own destination.
const SITE_OPERAND: &str = "nightly";

pub(crate) struct Destination {
    files: Arc<dyn Files>,
    /// It has no credentials.
    location: String,
    /// The backup that the owner has named.
    pub(super) name: Option<String>,
    server: Option<Arc<Server>>,
}

/// One backup at a destination.
pub(crate) struct Stored {
    /// `DEST#NAME`, without credentials.
    pub(crate) title: String,
    series: Series,
    version: Version,
    /// `None` if 0.5.0 has written it.
    pub(crate) snapshot: Option<Snapshot>,
}

impl Destination {
    /// Returns `None` if the operand is a backup's file or an extracted directory.
    pub(crate) fn find(operand: &str) -> CliResult<Option<Self>> {
        let named = operand.rsplit_once('#').filter(|(_, name)| {
            !Path::new(operand).exists() && name.split('.').all(|part| part.parse::<u64>().is_ok())
        });
        let (place, name) = named.map_or((operand, None), |(place, name)| (place, Some(name)));
        let of_site = std::env::var(SITE_DESTINATION_VARIABLE).ok();
        let of_site = of_site.filter(|_| place == SITE_OPERAND);
        let place = of_site.as_deref().unwrap_or(place);
        let mut location = without_credentials(place);
        let local = Directory::new(Path::new(place));
        let has_local = local.has_backups();
        let server = is_url(place)
            .then(|| Server::new(place, "").map(Arc::new))
            .transpose()?;
        let files: Arc<dyn Files> = if let Some(server) = &server {
            server.clone()
        } else if matches!(has_local, Ok(true)) {
            Arc::new(local)
        } else if let Some((board, path)) = board::split(place).filter(|_| !is_other_backup(place))
        {
            let found = on_board(board, path).map_err(|Exit { message, .. }| {
                let here = files::open(place).and_then(|_| Ok(has_local?)).err();
                let here = here.map_or(crate::source::no_backup(place), |exit| exit.message);
                match board {
                    "" => format!(
                        "{here}\nNo nightly backups were found there on a board either: {message}"
                    ),
                    _ => message,
                }
            })?;
            location = format!("{}:{path}", printable(&found.board));
            Arc::new(found)
        } else {
            return Ok(None);
        };
        Ok(Some(Self {
            files,
            location: match of_site {
                Some(_) => SITE_OPERAND.to_owned(),
                None => location,
            },
            name: name.map(str::to_owned),
            server,
        }))
    }

    /// Also opens a site's series from before a rekey, and returns the passphrases of those by their numbers.
    fn find_series(
        &self,
        passphrase: &Passphrase,
    ) -> io::Result<(Found, BTreeMap<usize, Passphrase>)> {
        let mut found = Found::read(self.files.clone(), passphrase)?;
        let mut earlier = BTreeMap::new();
        let of_site = std::env::var(SITE_PASSPHRASES_VARIABLE).unwrap_or_default();
        for text in of_site.split_whitespace().rev() {
            if found.closed.is_empty() {
                break;
            }
            let passphrase = || Passphrase::new(text.as_bytes());
            for series in Found::read(self.files.clone(), &passphrase())?.series {
                found.closed.retain(|number| *number != series.number());
                earlier.insert(series.number(), passphrase());
                found.series.push(series);
            }
        }
        found.series.sort_by_key(Series::number);
        Ok((found, earlier))
    }

    /// Like [`Self::find_series`], but fails if it can open no series.
    pub(super) fn read(
        &self,
        passphrase: &Passphrase,
    ) -> CliResult<(Vec<Series>, BTreeMap<usize, Passphrase>)> {
        let location = &self.location;
        let (Found { series, closed, .. }, earlier) = self
            .find_series(passphrase)
            .map_err(|error| format!("cannot read the backups at {location}: {error}"))?;
        match (series.is_empty(), closed.is_empty()) {
            (true, true)
                if self
                    .server
                    .as_ref()
                    .is_some_and(|server| server.lacks_bucket()) =>
            {
                return Err(
                    format!("the server of {location} has no such bucket: check the URL").into(),
                );
            }
            (true, true) => return Err(format!("{location} has no backups").into()),
            (true, false) => {
                return Err(format!(
                    "failed to decrypt the backups at {location}: wrong passphrase, or a newer skep has written them"
                )
                .into());
            }
            (false, false) => notices::warn(format!(
                "{location} has further backups, perhaps newer ones, that this passphrase does not open"
            )),
            (false, true) => {}
        }
        Ok((series, earlier))
    }

    /// Returns a backup and its passphrase. With `lists_all`, it first shows the destination's other
    /// backups too.
    pub(crate) fn choose(
        self,
        passphrase: Passphrase,
        lists_all: bool,
    ) -> CliResult<(Stored, Passphrase)> {
        let location = &self.location;
        let (series, mut earlier) = self.read(&passphrase)?;
        let all = || {
            let each = series.iter();
            each.flat_map(|own| {
                own.index()
                    .versions
                    .iter()
                    .map(move |version| (own, version))
            })
        };
        let chosen = match &self.name {
            Some(name) => all()
                .find(|(own, version)| own.name_of(version) == *name)
                .ok_or_else(|| format!("has no backup {name}")),
            None => {
                let indexes: Vec<_> = series.iter().map(Series::index).collect();
                choice::newest(&indexes).and_then(|(position, version)| {
                    // A former colleague knows the earlier passphrase, and may have written that backup.
                    if earlier.contains_key(&series[position].number()) {
                        Err(
                            "has its newest backup under a passphrase from before a rekey"
                                .to_owned(),
                        )
                    } else {
                        Ok((&series[position], version))
                    }
                })
            }
        };
        let (own, version) = chosen.map_err(|reason| {
            let list = list(all());
            let reason = printable(&reason);
            format!("{list}{location} {reason}: name one of these, as in {location}#NAME")
        })?;
        if lists_all {
            notices::note(list(all()));
        }
        let title = format!("{location}#{}", own.name_of(version));
        notices::note(format!("Taking {title}, of {}", time_of(version)));
        for risk in own.risks_of(version) {
            notices::warn(risk.summary);
        }
        if let Some(last) = own.index().versions.last()
            && self.name.is_none()
            && last.number != version.number
        {
            notices::warn(format!(
                "{location}#{} of {} is newer, but incomplete",
                own.name_of(last),
                time_of(last)
            ));
        }
        let stored = Stored::new(title, own, version)?;
        Ok((stored, earlier.remove(&own.number()).unwrap_or(passphrase)))
    }
}

/// Returns true for a file of this computer, and for a directory that was extracted from one.
fn is_other_backup(path: &str) -> bool {
    let path = Path::new(path);
    path.exists() && !path.is_dir() || path.join(crate::source::STATE_FILE).exists()
}

fn on_board(board: &str, path: &str) -> CliResult<BoardFiles> {
    let mut client = skep_client::routing::target().ok_or("no fleet is selected".to_owned())?;
    // The commands that read a backup begin without the fleet of `skep use`, which a file does not need.
    if client.host().is_default() && client.api_version().if_answered().is_none() {
        client = Client::new(Host::select_own(&HostFlags {
            uses_remembered: true,
            ..HostFlags::default()
        })?);
    }
    let mut found = BoardFiles::find(&client, board, path, |directory| {
        (!directory.has_backups).then(|| format!("{path} has no backups: is its disk mounted?"))
    })?;
    // Backups may be read from a place to which none may be written.
    found.directory.disk.clear();
    Ok(found)
}

fn time_of(version: &Version) -> String {
    Timestamp::from(version.time).local_rfc3339()
}

fn list<'a>(all: impl Iterator<Item = (&'a Series, &'a Version)>) -> String {
    let mut text = "NAME\tSAVED AT\tFLEET\tADDED\tSTATE\tCONTENT\n".to_owned();
    for (series, version) in all {
        let mut earlier = series
            .index()
            .versions
            .iter()
            .filter(|earlier| earlier.number < version.number);
        let previous = earlier.next_back().into_iter().flat_map(Version::holdings);
        let replaced: Vec<_> = previous
            .filter(|data| version.replaces(data))
            .map(|data| &data.title)
            .collect();
        let describe = |data: &Data| match (data.copy.has_files, replaced.contains(&&data.title)) {
            (true, false) => data.title.clone(),
            (true, true) => format!("{} (other data)", data.title),
            (false, _) => format!("{} (empty)", data.title),
        };
        let titles: Vec<String> = version.data.iter().map(describe).collect();
        let state = version.state();
        text += &format!(
            "{}\t{}\t{:.12}\t{}\t{state}\t{}\n",
            series.name_of(version),
            time_of(version),
            printable(&series.index().fleet).to_string(),
            human_size(version.added_bytes() as f64),
            printable(&titles.join(", "))
        );
    }
    table::align(&text, 0, 3)
}

impl Stored {
    pub(super) fn new(title: String, series: &Series, version: &Version) -> CliResult<Self> {
        let snapshot = Archive::open(series).and_then(|archive| archive.snapshot(version));
        Ok(Self {
            snapshot: snapshot.map_err(|error| unreadable(&title, &error))?,
            title,
            series: series.clone(),
            version: version.clone(),
        })
    }

    /// Starts at its first section. Of the volumes with `paths`, the sections of a snapshot have only those.
    pub(crate) fn open(
        &self,
        passphrase: &Passphrase,
        paths: &BTreeMap<usize, Vec<String>>,
        meter: &Meter,
    ) -> CliResult<Opened> {
        let Some(snapshot) = &self.snapshot else {
            return Ok(self.lock(meter)?.open(passphrase)?);
        };
        let sections = MeteredSections {
            from: snapshot.sections(paths),
            meter: meter.clone(),
        };
        Ok(Opened {
            state: snapshot
                .state()
                .map_err(|error| unreadable(&self.title, &error))?,
            has_volumes: true,
            index: snapshot.manifest.index.clone(),
            sections: SharedSections::new(&self.title, Box::new(sections)),
        })
    }

    fn lock(&self, meter: &Meter) -> CliResult<Locked> {
        let watched = |from: Box<dyn Read + Send>| {
            let title = self.title.clone();
            Box::new(Metered::new(Reporting { from, title }, meter.clone()))
        };
        let stream = watched(Box::new(self.series.read_stream(&self.version)));
        let images = watched(Box::new(self.series.read_images(&self.version)));
        Ok(Locked::read(&self.title, stream)?.with_images(images))
    }
}

struct MeteredSections {
    from: Box<dyn Sections>,
    meter: Meter,
}

impl Read for MeteredSections {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.from
            .read(buffer)
            .inspect(|count| self.meter.advance(*count as u64))
    }
}

impl Sections for MeteredSections {
    fn next_section(&mut self) -> io::Result<Option<Section>> {
        self.from.next_section()
    }

    fn skip_rest(&mut self) -> io::Result<bool> {
        self.from.skip_rest()
    }
}

/// Prints why a read has failed, because a backup's readers pass on only the kind of an error.
struct Reporting {
    from: Box<dyn Read + Send>,
    title: String,
}

impl Read for Reporting {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.from.read(buffer);
        read.inspect_err(|error| notices::note(format!("{}: {error}", self.title)))
    }
}
