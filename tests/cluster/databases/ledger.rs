//! What one database has acknowledged, and what each of its starts has found.
//!
//! A *run* is one start of `writer.sh`. Each row names the run that wrote it, because a lost row's
//! number is used again. The runs of all nodes append to one file, as `RUN UPTIME EVENT`:
//! `started NODE`, `failed WHY`, `found RUN|FIRST|LAST|COUNT...` and `committed NUMBER`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Returns the seconds since the machine's boot, which is the writers' clock.
pub(super) fn now() -> f64 {
    let uptime = fs::read_to_string("/proc/uptime").unwrap();
    uptime.split(' ').next().unwrap().parse().unwrap()
}

#[derive(Default)]
struct Run {
    node: String,
    started: f64,
    /// The runs whose rows it found, in order, each with its last row.
    found: Vec<(String, usize)>,
    /// When each of its own rows was acknowledged.
    commits: Vec<f64>,
    /// Those of `commits` that `take_lost` has returned.
    lost: std::ops::Range<usize>,
}

impl Run {
    fn rows_found(&self) -> usize {
        self.found.last().map_or(0, |it| it.1)
    }
}

/// A row that was acknowledged and is gone.
#[derive(Debug)]
pub(super) struct LostRow {
    pub(super) number: usize,
    pub(super) node: String,
    pub(super) acknowledged: f64,
}

pub(super) struct Ledger {
    pub(super) name: &'static str,
    file: File,
    unread: String,
    runs: BTreeMap<String, Run>,
    /// The starts that passed all checks.
    pub(super) checks: usize,
}

impl Ledger {
    pub(super) fn create(dir: &Path, name: &'static str) -> Self {
        let path = dir.join(name);
        for path in [&path, &path.with_extension("log")] {
            fs::write(path, "").unwrap();
            fs::set_permissions(path, PermissionsExt::from_mode(0o666)).unwrap();
        }
        Self {
            name,
            file: File::open(path).unwrap(),
            unread: String::new(),
            runs: BTreeMap::new(),
            checks: 0,
        }
    }

    /// Reads the new events, and panics at a start that found a damaged database.
    pub(super) fn update(&mut self) {
        self.file.read_to_string(&mut self.unread).unwrap();
        let complete = self.unread.rfind('\n').map_or(0, |it| it + 1);
        for line in self.unread.drain(..complete).collect::<String>().lines() {
            let words: Vec<_> = line.split(' ').collect();
            let id = words[0];
            let time = words[1].parse().unwrap();
            let run = self.runs.entry(id.to_owned()).or_default();
            match &words[2..] {
                ["started", node] => {
                    run.node = (*node).to_owned();
                    run.started = time;
                }
                ["committed", number] => {
                    run.commits.push(time);
                    assert_eq!(number.parse(), Ok(run.rows_found() + run.commits.len()));
                }
                ["found", spans @ ..] => {
                    self.runs.get_mut(id).unwrap().found = self.prefix(spans);
                    self.checks += 1;
                }
                _ => panic!("{} on {}: {line}", self.name, run.node),
            }
        }
    }

    /// Checks that the rows are an unbroken prefix of what some run had.
    fn prefix(&self, spans: &[&str]) -> Vec<(String, usize)> {
        let mut found = Vec::new();
        for span in spans {
            let fields: Vec<_> = span.split('|').collect();
            let [first, last, count] = [1, 2, 3].map(|it| fields[it].parse::<usize>().unwrap());
            let writer = &self.runs[fields[0]];
            let before = writer.rows_found();
            // A run can end between a commit and its note.
            let is_prefix = writer.found == found
                && (first, last) == (before + 1, before + count)
                && count <= writer.commits.len() + 1;
            assert!(
                is_prefix,
                "{}: the rows break at {span}: {spans:?}",
                self.name
            );
            found.push((fields[0].to_owned(), last));
        }
        found
    }

    /// Returns the run on `node` that has committed last, if that was after `time`.
    pub(super) fn writer(&self, node: &str, time: f64) -> Option<String> {
        let runs = self.runs.iter().filter(|it| it.1.node == node);
        let latest = runs.filter_map(|(id, run)| Some((id, *run.commits.last()?)));
        let (id, at) = latest.max_by(|one, other| one.1.total_cmp(&other.1))?;
        (at > time).then(|| id.clone())
    }

    pub(super) fn started(&self, run: &str) -> f64 {
        self.runs[run].started
    }

    pub(super) fn commits(&self) -> usize {
        self.runs.values().map(|it| it.commits.len()).sum()
    }

    /// Returns the acknowledged rows that the run `current` lacks, each only once.
    pub(super) fn take_lost(&mut self, current: &str) -> Vec<LostRow> {
        let found = BTreeMap::from_iter(self.runs[current].found.clone());
        let mut rows = Vec::new();
        for (id, run) in self.runs.iter_mut().filter(|it| it.0 != current) {
            let lost = found.get(id).map_or(0, |last| last - run.rows_found())..run.commits.len();
            rows.extend(
                lost.clone()
                    .filter(|it| !run.lost.contains(it))
                    .map(|index| LostRow {
                        number: run.rows_found() + index + 1,
                        node: run.node.clone(),
                        acknowledged: run.commits[index],
                    }),
            );
            run.lost = lost;
        }
        rows
    }
}
