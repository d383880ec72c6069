//! OCI platform names, and the ranking of the image variants that a node can run. No I/O, except
//! that `Platform::host` calls `uname`.

use crate::error::{Error, Result};
use serde::{Deserialize, Serialize};
use std::{fmt, str::FromStr};

/// `os/architecture[/variant]`, normalised: `amd64`, `arm64`, `arm` + `v7`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(default)]
pub struct Platform {
    /// `linux`.
    #[serde(deserialize_with = "super::config::null_as_default")]
    pub os: String,
    /// Go's name of the architecture.
    #[serde(deserialize_with = "super::config::null_as_default")]
    pub architecture: String,
    /// For example `v7`. Empty if the architecture has no variants.
    #[serde(
        skip_serializing_if = "String::is_empty",
        deserialize_with = "super::config::null_as_default"
    )]
    pub variant: String,
}

impl Platform {
    /// Returns this node's native platform.
    #[must_use]
    pub fn host() -> Self {
        Self {
            os: "linux".into(),
            architecture: Self::machine(),
            variant: String::new(),
        }
        .normalised()
    }

    /// Returns this node's native architecture in the naming of `uname -m`.
    #[must_use]
    pub fn machine() -> String {
        let kernel = crate::sys::machine();
        effective_arch(std::env::consts::ARCH, &kernel).to_owned()
    }

    /// Converts kernel and vendor spellings to OCI names.
    #[must_use]
    pub fn normalised(mut self) -> Self {
        self.os = self.os.to_ascii_lowercase();
        let architecture = self.architecture.to_ascii_lowercase();
        let variant = self.variant.to_ascii_lowercase();
        let (architecture, variant) = match (architecture.as_str(), variant.as_str()) {
            ("x86_64" | "x86-64" | "amd64", "v1") => ("amd64", ""),
            ("x86_64" | "x86-64" | "amd64", other) => ("amd64", other),
            ("i386" | "i486" | "i586" | "i686" | "x86" | "386", _) => ("386", ""),
            ("aarch64" | "arm64", "v8" | "8") => ("arm64", ""),
            ("aarch64" | "arm64", other) => ("arm64", other),
            ("armhf", _) => ("arm", "v7"),
            ("armel", _) => ("arm", "v6"),
            ("armv5tel" | "armv5tejl", _) => ("arm", "v5"),
            ("armv6l", _) => ("arm", "v6"),
            ("armv7l", _) => ("arm", "v7"),
            ("armv8l", _) => ("arm", "v8"),
            ("arm", "" | "7") => ("arm", "v7"),
            ("arm", "5") => ("arm", "v5"),
            ("arm", "6") => ("arm", "v6"),
            ("arm", "8") => ("arm", "v8"),
            (architecture, variant) => (architecture, variant),
        };
        let architecture = architecture.to_owned();
        let variant = variant.to_owned();
        self.architecture = architecture;
        self.variant = variant;
        self
    }

    /// Ranks an image for `candidate` on this platform: 0 is the best match, and `None` means that
    /// it cannot run.
    #[must_use]
    pub fn rank(&self, candidate: &Self) -> Option<usize> {
        let want = self.clone().normalised();
        let candidate = candidate.clone().normalised();
        if candidate.os != want.os && !candidate.os.is_empty() {
            return None;
        }
        want.compatible_variants()
            .iter()
            .position(|(architecture, variant)| {
                candidate.architecture == *architecture && candidate.variant == *variant
            })
            .or_else(|| (candidate == want).then_some(0))
    }

    /// Returns the architectures and variants that run on this platform, best first.
    fn compatible_variants(&self) -> Vec<(&str, &str)> {
        const ARM: [(&str, &str); 4] = [("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")];
        let native = (self.architecture.as_str(), self.variant.as_str());
        match native {
            ("amd64", "") => vec![native, ("386", "")],
            ("amd64", _) => vec![native, ("amd64", ""), ("386", "")],
            ("arm64", "") => [&[native], &ARM[..]].concat(),
            ("arm64", _) => [&[native, ("arm64", "")], &ARM[..]].concat(),
            ("arm", variant) => ARM.into_iter().filter(|(_, v)| *v <= variant).collect(),
            _ => vec![native],
        }
    }
}

/// Returns the architecture to run images for. A 32-bit build on a 64-bit kernel, as on 32-bit
/// Raspberry Pi OS, is limited to 32-bit images.
fn effective_arch<'a>(build_arch: &str, kernel: &'a str) -> &'a str {
    match (build_arch, kernel) {
        ("arm", "aarch64") => "armv7l",
        ("x86", _) => "386",
        _ => kernel,
    }
}

impl fmt::Display for Platform {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.os, self.architecture)?;
        if !self.variant.is_empty() {
            write!(f, "/{}", self.variant)?;
        }
        Ok(())
    }
}

impl FromStr for Platform {
    type Err = Error;

    /// Parses `linux/arm/v7`, `linux/amd64`, or a bare architecture or OS.
    fn from_str(text: &str) -> Result<Self> {
        let is_valid = |part: &&str| {
            !part.is_empty()
                && part
                    .bytes()
                    .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
        };
        let parts: Vec<&str> = text.split('/').collect();
        if !parts.iter().all(is_valid) || parts.len() > 3 {
            return Err(Error::invalid(format!(
                "{text:?} is an invalid OS component of {text:?}: \
                 platform specifier component must match \"^[A-Za-z0-9_.-]+$\": invalid argument"
            )));
        }
        let component = |part: Option<&&str>| part.map_or(String::new(), |part| (*part).to_owned());
        let platform = match parts.as_slice() {
            ["linux"] => return Ok(Self::host()),
            [architecture] => Self {
                os: "linux".into(),
                architecture: (*architecture).into(),
                variant: String::new(),
            },
            parts => Self {
                os: component(parts.first()),
                architecture: component(parts.get(1)),
                variant: component(parts.get(2)),
            },
        };
        Ok(platform.normalised())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(text: &str) -> Platform {
        text.parse().unwrap()
    }

    #[test]
    fn a_node_runs_its_own_and_older_variants() {
        let v7 = platform("linux/arm/v7");
        let v6 = platform("linux/arm/v6");
        assert_eq!(v7.rank(&v7), Some(0));
        assert_eq!(v7.rank(&v6), Some(1));
        assert_eq!(v6.rank(&v7), None);
        assert_eq!(v7.rank(&platform("linux/arm")), Some(0));
        assert_eq!(
            platform("linux/arm64").rank(&platform("linux/arm64/v8")),
            Some(0)
        );
        assert!(platform("linux/arm64").rank(&v7) < platform("linux/arm64").rank(&v6));
        assert_eq!(platform("linux/amd64").rank(&platform("linux/arm64")), None);
        assert_eq!(
            platform("linux/amd64").rank(&platform("windows/amd64")),
            None
        );
        assert_eq!(
            platform("linux/amd64").rank(&platform("linux/386")),
            Some(1)
        );
        let unknown = Platform {
            os: "unknown".into(),
            architecture: "unknown".into(),
            ..Platform::default()
        };
        assert_eq!(Platform::host().rank(&unknown), None);
    }

    #[test]
    fn a_32_bit_build_on_a_64_bit_kernel_reports_32_bits() {
        assert_eq!(effective_arch("arm", "aarch64"), "armv7l");
        assert_eq!(effective_arch("arm", "armv7l"), "armv7l");
        assert_eq!(effective_arch("aarch64", "aarch64"), "aarch64");
        let machine: Platform = Platform::machine().parse().unwrap();
        assert_eq!(
            machine,
            Platform::host(),
            "the uname name must normalise to the host's OCI platform"
        );
    }

    #[test]
    fn normalises_architecture_aliases() {
        assert_eq!(platform("linux/x86_64"), platform("linux/amd64"));
        assert_eq!(platform("aarch64").to_string(), "linux/arm64");
        assert_eq!(platform("linux/armv7l").to_string(), "linux/arm/v7");
        assert!("linux/a b".parse::<Platform>().is_err());
        assert!("".parse::<Platform>().is_err());
    }
}
