//! The `--filter` of `sites ls`. As in Docker, a site must match one value of each key, and every label.

use skep_site_control::SiteState;
use std::collections::BTreeMap;

const KEYS: [&str; 6] = ["condition", "label", "name", "release", "state", "trouble"];

#[derive(Default)]
pub struct Filter<'a> {
    wanted: BTreeMap<&'a str, Vec<&'a str>>,
    /// From `KEY!=VALUE`.
    unwanted: BTreeMap<&'a str, Vec<&'a str>>,
}

impl<'a> Filter<'a> {
    pub fn parse(texts: &'a [String]) -> Result<Self, String> {
        let mut filter = Self::default();
        for text in texts {
            let (key, value) = text.split_once('=').unwrap_or((text, ""));
            let (key, values) = match key.strip_suffix('!') {
                Some(key) => (key, &mut filter.unwanted),
                None => (key, &mut filter.wanted),
            };
            let allowed = match key {
                "state" => SiteState::ALL.map(SiteState::as_str).to_vec(),
                "trouble" => vec!["true", "false"],
                _ if KEYS.contains(&key) && !value.is_empty() => vec![value],
                _ => {
                    return Err(format!(
                        "invalid filter {text:?}: use KEY=VALUE or KEY!=VALUE, with one of {}",
                        KEYS.join(", ")
                    ));
                }
            };
            if !allowed.contains(&value) {
                return Err(format!(
                    "invalid filter {text:?}: {key} is one of {}",
                    allowed.join(", ")
                ));
            }
            values.entry(key).or_default().push(value);
        }
        Ok(filter)
    }

    pub fn is_empty(&self) -> bool {
        self.wanted.is_empty() && self.unwanted.is_empty()
    }

    /// `has` returns whether the site has a key's value.
    pub(crate) fn matches(&self, has: impl Fn(&str, &str) -> bool) -> bool {
        let is_wanted = self.wanted.iter().all(|(key, values)| match *key {
            "label" => values.iter().all(|value| has(key, value)),
            _ => values.iter().any(|value| has(key, value)),
        });
        let mut unwanted = self.unwanted.iter();
        is_wanted && !unwanted.any(|(key, values)| values.iter().any(|value| has(key, value)))
    }
}
