//! Chooses the directories and files of one node that a backup takes, because services bind them.

use super::backup_omissions::{LeftOut, Reason};
use skep_base::error::Error;
use skep_model::backup::{BoundPath, DataPlace, SavedVolume, name_of_path};
use skep_model::{Labels, STACK_LABEL, WallTime};
use skep_types::backup::{FoundPath, Inventory, ListedVolume, MissingVolume};
use std::collections::BTreeMap;
use std::path::Path;

/// What a node has at its paths, and its time.
type Found<'a> = (&'a BTreeMap<String, FoundPath>, WallTime);

/// Adds the `places` of one node, which has answered with `found`. Returns what it leaves out.
pub(super) fn add(
    inventory: &mut Inventory,
    places: &[&DataPlace],
    found: Result<Found<'_>, &Error>,
) -> Vec<LeftOut> {
    let mut left_out = Vec::new();
    let mut by_path: BTreeMap<&Path, Vec<&DataPlace>> = BTreeMap::new();
    for place in places {
        by_path
            .entry(Path::new(&place.path))
            .or_default()
            .push(place);
    }
    let is_excluded = |users: &[&DataPlace]| users.iter().any(|user| user.is_excluded);
    let mut taken: Vec<BoundPath> = Vec::new();
    // A directory comes before the paths below it.
    for (path, users) in &by_path {
        let place = users
            .iter()
            .find(|user| user.is_in_use)
            .unwrap_or(&users[0]);
        let hostname = &place.hostname;
        if is_excluded(users) {
            left_out.push(LeftOut::new(&place.path, hostname, Reason::Excluded));
            continue;
        }
        if taken.iter().any(|above| above.covers(path)) {
            continue;
        }
        let mut bound = BoundPath {
            path: place.path.clone(),
            ..BoundPath::default()
        };
        let state = found.map(|(paths, _)| paths.get(&place.path));
        let failure = match state {
            Ok(Some(FoundPath::NoData)) => continue,
            // The owner has deleted what a removed service has left.
            Ok(Some(FoundPath::Missing)) if !place.is_in_use => continue,
            Ok(Some(FoundPath::File)) => {
                bound.is_file = true;
                None
            }
            Ok(Some(FoundPath::Directory {
                mounts,
                data_dir,
                disk,
            })) => {
                bound.disk.clone_from(disk);
                let excluded = by_path.iter().filter(|(_, users)| is_excluded(users));
                let below = excluded.filter_map(|(other, _)| other.strip_prefix(path).ok());
                bound.without = below.map(|below| below.display().to_string()).collect();
                for mount in mounts
                    .iter()
                    .filter(|mount| !by_path.contains_key(&*path.join(mount)))
                {
                    let below = format!("{}/{mount}", place.path);
                    left_out.push(LeftOut::new(&below, hostname, Reason::OtherFileSystem));
                }
                bound.without.extend(mounts.iter().chain(data_dir).cloned());
                None
            }
            Ok(Some(FoundPath::Missing)) => Some("the path is gone".to_owned()),
            Ok(Some(FoundPath::Unavailable(reason))) => Some(reason.clone()),
            Ok(None) => Some("the node has not looked for it".to_owned()),
            Err(error) => Some(error.message.clone()),
        };
        let stack = Some(place.stack.clone()).filter(|stack| !stack.is_empty());
        let labels: Labels = stack
            .iter()
            .map(|stack| (STACK_LABEL.to_owned(), stack.clone()))
            .collect();
        let volume = SavedVolume {
            name: name_of_path(&place.path),
            node: place.node.clone(),
            hostname: hostname.clone(),
            labels,
            is_replicated: false,
            current_at: found.map_or(WallTime::NEVER, |(_, time)| time),
            bound: Some(bound.clone()),
            ..SavedVolume::default()
        };
        match failure {
            Some(reason) => inventory.missing.push(MissingVolume { volume, reason }),
            None => {
                taken.push(bound);
                inventory.volumes.push(ListedVolume {
                    volume,
                    group: stack.unwrap_or_else(|| place.service.clone()),
                    ..ListedVolume::default()
                });
            }
        }
    }
    left_out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_path_is_listed_or_covered_or_named() {
        let directory = |mounts: &[&str]| FoundPath::Directory {
            disk: String::new(),
            mounts: mounts.iter().map(ToString::to_string).collect(),
            data_dir: None,
        };
        let all = [
            ("/shop", Some(directory(&["ssd", "nas"]))),
            ("/shop/data", Some(directory(&[]))),
            ("/shop/films", Some(directory(&[]))),
            ("/shop/ssd", Some(directory(&[]))),
            ("/till.db", Some(FoundPath::File)),
            ("/fifo", Some(FoundPath::NoData)),
            ("/gone", Some(FoundPath::Missing)),
            ("/late", Some(FoundPath::Unavailable("not mounted".into()))),
            ("/unasked", None),
        ];
        let places = all.each_ref().map(|(path, _)| DataPlace {
            path: (*path).to_owned(),
            is_in_use: true,
            is_excluded: *path == "/shop/films",
            ..DataPlace::default()
        });
        let found = all
            .into_iter()
            .filter_map(|(path, found)| Some((path.to_owned(), found?)));
        let mut inventory = Inventory::default();
        let left_out = add(
            &mut inventory,
            &places.each_ref(),
            Ok((&found.collect(), WallTime(1))),
        );
        let listed: Vec<_> = inventory
            .volumes
            .iter()
            .map(|listed| listed.volume.title())
            .collect();
        assert_eq!(listed, ["/shop", "/shop/ssd", "/till.db"]);
        assert_eq!(
            inventory.volumes[0].volume.bound.as_ref().unwrap().without,
            ["films", "ssd", "nas"]
        );
        let missing: Vec<_> = inventory
            .missing
            .iter()
            .map(|missing| missing.volume.title())
            .collect();
        assert_eq!(missing, ["/gone", "/late", "/unasked"]);
        let titles: Vec<&str> = left_out.iter().map(|left| left.title.as_str()).collect();
        assert_eq!(titles, ["/shop/nas", "/shop/films"]);
    }
}
