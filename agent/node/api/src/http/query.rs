//! Parses URL query strings the way Docker does.

use crate::time::parse_timestamp;
use skep_base::error::{Error, Result};
use skep_model::WallTime;

pub(crate) use skep_units::percent_encode;

/// Maximum parameters parsed. The longest list in the API is the images to save.
const PARAMETERS_MAX: usize = 1024;

/// Decoded parameters in their original order. Names may repeat.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    parameters: Vec<(String, String)>,
}

impl Query {
    pub(crate) fn parse(raw: Option<&str>) -> Self {
        let pairs = form_urlencoded::parse(raw.unwrap_or("").as_bytes());
        Self {
            parameters: pairs.into_owned().take(PARAMETERS_MAX).collect(),
        }
    }

    /// Returns the first value, or the empty string.
    pub(crate) fn text(&self, name: &str) -> &str {
        self.optional(name).unwrap_or("")
    }

    /// Returns the first value, or `None` if the parameter is absent.
    pub(super) fn optional(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
    }

    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        self.parameters
            .iter()
            .filter(|(key, _)| key == name)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    /// Like [`Self::all`], for values that outlive the request.
    pub(crate) fn all_owned(&self, name: &str) -> Vec<String> {
        self.all(name).into_iter().map(str::to_owned).collect()
    }

    /// Parses a boolean as Docker does: true unless absent, empty, `0`, `no`, `false` or `none`.
    pub(crate) fn flag(&self, name: &str) -> bool {
        self.flag_or(name, false)
    }

    pub(crate) fn flag_or(&self, name: &str, default_value: bool) -> bool {
        match self.optional(name) {
            None => default_value,
            Some(value) => {
                let value = value.trim().to_ascii_lowercase();
                !matches!(value.as_str(), "" | "0" | "no" | "false" | "none")
            }
        }
    }

    /// Parses an integer. Returns `None` if it is absent or empty.
    pub(crate) fn number(&self, name: &str) -> Result<Option<i64>> {
        match self.text(name) {
            "" => Ok(None),
            text => text.parse().map(Some).map_err(|_| {
                Error::invalid(format!("strconv.Atoi: parsing \"{text}\": invalid syntax"))
            }),
        }
    }

    /// Parses an integer that must fit in `T`. An absent parameter counts as 0.
    pub(crate) fn required_number<T: TryFrom<i64>>(&self, name: &str) -> Result<T> {
        let number = self.number(name)?.unwrap_or(0);
        T::try_from(number)
            .map_err(|_| Error::invalid(format!("invalid value for {name}: {number}")))
    }

    /// Parses Unix seconds with an optional fraction, or RFC 3339. Returns `None` if the parameter
    /// is absent, empty or 0.
    pub(crate) fn time(&self, name: &str) -> Result<Option<WallTime>> {
        match self.text(name) {
            "" => Ok(None),
            text => {
                let time = parse_timestamp(text)
                    .ok_or_else(|| Error::invalid(format!("invalid value for {name}: {text}")))?;
                Ok((!time.is_never()).then_some(time))
            }
        }
    }

    /// Parses the `version` parameter, which every update of a swarm object requires.
    pub(crate) fn version(&self) -> Result<u64> {
        let text = self.text("version");
        text.parse().map_err(|_| {
            let shown = if text.is_empty() { "missing" } else { text };
            Error::invalid(format!("invalid swarm object version '{shown}': strconv.ParseUint: parsing \"{text}\": invalid syntax"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_booleans_as_docker_does() {
        let query = Query::parse(Some("a=1&b=0&c=False&d=none&e=&f=yes&g"));
        let on = |name| query.flag(name);
        assert!(on("a") && on("f"));
        assert!(!on("b") && !on("c") && !on("d") && !on("e") && !on("g") && !on("missing"));
        assert!(query.flag_or("missing", true) && !query.flag_or("b", true));
    }

    #[test]
    fn values_are_decoded() {
        let query = Query::parse(Some("name=a%20b+c&names=x&names=y%2Fz"));
        assert_eq!(query.text("name"), "a b c");
        assert_eq!(query.all("names"), ["x", "y/z"]);
    }

    #[test]
    fn numbers_and_versions() {
        let query = Query::parse(Some("t=12&x=abc&version=7"));
        assert_eq!(query.number("t").unwrap(), Some(12));
        assert_eq!(query.number("missing").unwrap(), None);
        assert!(query.number("x").is_err());
        assert_eq!(query.version().unwrap(), 7);
        assert!(Query::parse(None).version().is_err());
    }
}
