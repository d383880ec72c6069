//! The table of benchmark results.

use std::time::Duration;

/// The results, in the order they were measured.
#[derive(Default)]
pub(crate) struct Report {
    rows: Vec<[String; 6]>,
}

/// The limit that a result should meet.
#[derive(Clone, Copy)]
pub(crate) enum Budget {
    /// An upper limit in the result's own unit.
    AtMost(f64),
    /// An upper limit as a multiple of the peer's result.
    AtMostTimesPeer(f64),
    /// A lower limit as a multiple of the peer's result.
    AtLeastTimesPeer(f64),
    /// No limit. The result is only for comparison.
    None,
}

impl Budget {
    /// Returns the limit for a time that should be `times` shorter than the peer's.
    pub(crate) fn faster(times: f64) -> Self {
        Self::AtMostTimesPeer(times.recip())
    }
}

impl Report {
    /// Adds a result in `unit`, with the peer's result if there is one.
    pub(crate) fn add_row(
        &mut self,
        label: &str,
        unit: &str,
        ours: f64,
        peer: Option<f64>,
        budget: Budget,
    ) {
        let ratio = peer.filter(|peer| *peer > 0.0).map(|peer| ours / peer);
        let limit = match budget {
            Budget::AtMost(max) => Some(max),
            Budget::AtMostTimesPeer(times) | Budget::AtLeastTimesPeer(times) => {
                peer.map(|peer| peer * times)
            }
            Budget::None => None,
        };
        let is_lower_bound = matches!(budget, Budget::AtLeastTimesPeer(_));
        let row = [
            label.to_owned(),
            format!("{ours:.2} {unit}"),
            peer.map_or_else(String::new, |peer| format!("{peer:.2} {unit}")),
            ratio.map_or_else(String::new, |ratio| format!("{ratio:.3}")),
            limit.map_or_else(String::new, |limit| format!("{limit:.2} {unit}")),
            match limit {
                Some(limit) if is_lower_bound && ours >= limit => "holds".to_owned(),
                Some(limit) if is_lower_bound => format!("under by {:.2} x", limit / ours),
                Some(limit) if ours <= limit => "holds".to_owned(),
                Some(limit) if limit > 0.0 => format!("over by {:.2} x", ours / limit),
                Some(_) => "over".to_owned(),
                None => String::new(),
            },
        ];
        eprintln!("{}", row.join(" | "));
        self.rows.push(row);
    }

    /// Adds a duration, in milliseconds.
    pub(crate) fn add_time(
        &mut self,
        label: &str,
        ours: Duration,
        peer: Option<Duration>,
        budget: Budget,
    ) {
        let ms = |time: Duration| time.as_secs_f64() * 1e3;
        self.add_row(label, "ms", ms(ours), peer.map(ms), budget);
    }

    /// Prints the table.
    pub(crate) fn print(&self) {
        let head = ["what", "skep", "peer", "ratio", "budget", ""].map(str::to_owned);
        let mut widths = [0; 6];
        for row in self.rows.iter().chain([&head]) {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.len().max(*width);
            }
        }
        for row in [&head].into_iter().chain(&self.rows) {
            let cells: Vec<String> = row
                .iter()
                .zip(widths)
                .map(|(cell, width)| format!("{cell:width$}"))
                .collect();
            println!("{}", cells.join("  ").trim_end());
        }
    }
}

pub(crate) fn median(mut times: Vec<Duration>) -> Duration {
    times.sort();
    times.get(times.len() / 2).copied().unwrap_or_default()
}

/// Runs `round` that many times, and returns the median of each of its results.
pub(crate) fn medians<const N: usize>(
    rounds: usize,
    mut round: impl FnMut() -> [Duration; N],
) -> [Duration; N] {
    let results: Vec<[Duration; N]> = (0..rounds).map(|_| round()).collect();
    std::array::from_fn(|index| median(results.iter().map(|times| times[index]).collect()))
}
