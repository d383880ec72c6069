//! A server that keeps every file that it was ever given, and may send any of them.

use crate::rng::Rng;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Server {
    /// The versions of each path, oldest first.
    files: BTreeMap<String, Vec<Vec<u8>>>,
    /// The share of the requests that get a wrong file, in percent.
    pub(super) lies: u64,
}

impl Server {
    pub(super) fn put(&mut self, path: String, bytes: Vec<u8>) {
        self.files.entry(path).or_default().push(bytes);
    }

    pub(super) fn has(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    pub(super) fn get(&self, path: &str, rng: &mut Rng) -> Option<Vec<u8>> {
        let versions = self.files.get(path)?;
        let mut newest = versions.last()?.clone();
        if !rng.percent(self.lies) {
            return Some(newest);
        }
        let at = rng.below(newest.len() as u64) as usize;
        match rng.below(5) {
            0 => Some(versions[rng.below(versions.len() as u64) as usize].clone()),
            1 => {
                let other = self
                    .files
                    .values()
                    .nth(rng.below(self.files.len() as u64) as usize);
                other?.last().cloned()
            }
            2 => Some(newest[..at].to_vec()),
            // An old revision of the roster is an empty file.
            3 if !newest.is_empty() => {
                // No byte of an order's JSON has this bit, and a report's are all authenticated.
                newest[at] ^= 0x80;
                Some(newest)
            }
            _ => None,
        }
    }
}
