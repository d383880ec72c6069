//! Tests of a single member. Tests with several members are in `faults`.

mod faults;
mod message_filter;
mod overload;
mod simulation;

use super::*;
use std::collections::BTreeMap;

/// Processes all readies, reports their records as durable at once, and returns the committed
/// entries.
fn drain_ready(consensus: &mut Consensus, log: &mut Vec<Record>) -> Vec<CommittedEntry> {
    let mut committed = Vec::new();
    while let Some(ready) = consensus.ready() {
        log.extend(ready.records);
        committed.extend(ready.committed);
        consensus.stored(ready.number);
    }
    committed
}

/// Counts `records` by kind.
fn count_by_kind(records: &[Record]) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for record in records {
        let kind = match record {
            Record::Identity { .. } => "identity",
            Record::Hard { .. } => "hard",
            Record::Entry { .. } => "entry",
            Record::Snapshot { .. } => "snapshot",
            Record::Members { .. } => "members",
        };
        *counts.entry(kind).or_default() += 1;
    }
    counts
}

fn single_member() -> (Consensus, Vec<Record>) {
    let (mut consensus, mut log) = Consensus::bootstrap("n".into(), 7, 1).unwrap();
    drain_ready(&mut consensus, &mut log);
    assert!(consensus.is_leader());
    (consensus, log)
}

#[test]
fn one_manager_commits_with_one_write() {
    let (mut consensus, _) = single_member();
    let number = consensus.propose(b"a".to_vec()).unwrap();
    let ready = consensus.ready().unwrap();
    assert_eq!(count_by_kind(&ready.records).get("entry"), Some(&1));
    assert!(ready.committed.is_empty(), "not durable yet");
    assert!(consensus.ready().is_none());
    consensus.stored(ready.number);
    let ready = consensus.ready().unwrap();
    assert!(ready.records.is_empty(), "the commit alone is not written");
    assert_eq!(ready.committed[0].proposal, Some(number));
    assert_eq!(ready.committed[0].data, b"a");
}

#[test]
fn ticks_of_an_idle_manager_write_nothing() {
    let (mut consensus, _) = single_member();
    for tick in 0..1000 {
        consensus.tick(10 + tick % 10);
        while let Some(ready) = consensus.ready() {
            assert!(ready.records.is_empty());
            consensus.stored(ready.number);
        }
    }
    assert!(consensus.is_leader());
}

#[test]
fn a_restart_replays_the_committed_entries() {
    let (mut consensus, mut log) = single_member();
    for text in ["a", "b", "c"] {
        consensus.propose(text.into()).unwrap();
        drain_ready(&mut consensus, &mut log);
    }
    let (mut restarted, snapshot) = Consensus::recover(log.clone(), 2).unwrap().unwrap();
    assert_eq!(snapshot, None);
    let committed = drain_ready(&mut restarted, &mut log);
    let data: Vec<_> = committed.iter().map(|c| c.data.as_slice()).collect();
    assert_eq!(data, [b"a", b"b", b"c"]);
    assert_eq!(
        committed[0].proposal, None,
        "proposed by an earlier incarnation"
    );
}

#[test]
fn a_compacted_log_starts_with_its_snapshot() {
    let (mut consensus, mut log) = single_member();
    for text in ["a", "b"] {
        consensus.propose(text.into()).unwrap();
        drain_ready(&mut consensus, &mut log);
    }
    let mut log = consensus.compact(b"tables".to_vec());
    consensus.propose(b"c".to_vec()).unwrap();
    drain_ready(&mut consensus, &mut log);
    let (mut restarted, snapshot) = Consensus::recover(log.clone(), 2).unwrap().unwrap();
    assert_eq!(snapshot.as_deref(), Some(&b"tables"[..]));
    let committed = drain_ready(&mut restarted, &mut log);
    assert_eq!(committed.len(), 1);
    assert_eq!(committed[0].data, b"c");
    let more = restarted.propose(b"d".to_vec()).unwrap();
    assert_eq!(
        drain_ready(&mut restarted, &mut log)[0].proposal,
        Some(more)
    );
}
