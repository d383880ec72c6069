//! Merges the nodes' entries into one list of events, in which the managers' copies appear once.

use skep_model::{SECOND, WallTime};
use skep_types::history::{Entry, Witness};
use skep_types::system::{Actor, Event};
use std::collections::BTreeMap;

/// Managers notice an outage or a new leader within this many nanoseconds of each other.
const NOTICE_SPREAD: u64 = 30 * SECOND as u64;

/// The copies of one event.
struct Copies {
    /// Its place in the result.
    index: usize,
    nodes: Vec<usize>,
}

/// Each entry comes with the number of its node. Returns the oldest event first.
pub(super) fn events(mut entries: Vec<(usize, Entry)>) -> Vec<Event> {
    let by_time = |it: &(usize, Entry)| it.1.shown;
    entries.sort_by_key(by_time);
    let mut merged: Vec<(usize, Entry)> = Vec::new();
    let mut known: BTreeMap<String, Vec<Copies>> = BTreeMap::new();
    for (node, entry) in entries {
        let Entry {
            kind,
            action,
            id,
            time,
            ..
        } = &entry;
        let key = match entry.witness {
            Witness::Log => format!("{time} {kind} {action} {id}"),
            Witness::Managers => format!(
                "{id} {} {}",
                entry.get("state.new"),
                entry.get("leader.new")
            ),
            _ => {
                merged.push((node, entry));
                continue;
            }
        };
        let alike = known.entry(key).or_default();
        let is_near = |it: &Copies| merged[it.index].1.shown.abs_diff(entry.shown) <= NOTICE_SPREAD;
        alike.retain(|it| entry.witness == Witness::Log || is_near(it));
        match alike.iter_mut().find(|it| !it.nodes.contains(&node)) {
            Some(copies) => {
                copies.nodes.push(node);
                // The node whose clock dated a change knows best how wrong that clock was.
                let doubt = |it: &Entry| (!it.get("clock").is_empty(), it.clock.abs_diff(it.time));
                if entry.witness == Witness::Log && doubt(&entry) < doubt(&merged[copies.index].1) {
                    merged[copies.index].1 = entry;
                }
            }
            None => {
                alike.push(Copies {
                    index: merged.len(),
                    nodes: vec![node],
                });
                merged.push((node, entry));
            }
        }
    }
    merged.sort_by_key(by_time);
    let events = merged.into_iter().map(|(_, it)| {
        let id = it.id;
        let attributes = it.attributes;
        event(it.kind, it.action, Actor { attributes, id }, it.shown)
    });
    events.collect()
}

pub(super) fn event(kind: String, action: String, actor: Actor, time_nano: i64) -> Event {
    Event {
        kind,
        action,
        actor,
        scope: "swarm".to_owned(),
        time: WallTime(time_nano).seconds(),
        time_nano,
        ..Event::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_appear_once_and_repeats_stay() {
        use Witness::{Log, Managers, Node};
        for (witness, seen, expected) in [
            (Managers, [(0, 10), (1, 11), (2, 25)], &[10][..]),
            (Managers, [(0, 10), (1, 11), (0, 20)], &[10, 20]),
            (Managers, [(0, 10), (1, 99), (2, 98)], &[10, 98]),
            (Log, [(0, 10), (1, 500), (2, 10)], &[10]),
            (Node, [(0, 10), (1, 10), (0, 10)], &[10, 10, 10]),
        ] {
            let entry = |shown| Entry {
                witness,
                shown,
                ..Entry::default()
            };
            let entries = seen.map(|(node, seconds)| (node, entry(seconds * SECOND)));
            let times: Vec<_> = events(entries.into()).iter().map(|it| it.time).collect();
            assert_eq!(times, expected, "{witness:?} {seen:?}");
        }
    }
}
