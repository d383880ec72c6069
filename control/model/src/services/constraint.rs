//! Parses placement constraints such as `node.labels.disk == ssd`, and decides which nodes a
//! placement allows.
//!
//! Used by request validation, the planner and image prefetching. It depends on none of them.

use crate::*;

/// One parsed constraint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint {
    attribute: Attribute,
    is_equal: bool,
    value: String,
}

/// The node attribute that a constraint tests.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Attribute {
    Id,
    Hostname,
    Address,
    Role,
    Os,
    Architecture,
    /// The label itself is case sensitive, its prefix is not.
    NodeLabel(String),
    EngineLabel(String),
    /// Matches nothing.
    Unknown,
}

impl Constraint {
    /// Parses `key==value` or `key!=value`.
    ///
    /// # Errors
    /// Returns swarmkit's message for an invalid constraint.
    pub fn parse(text: &str) -> Result<Self, String> {
        let found = ["==", "!="]
            .into_iter()
            .find_map(|operator| text.split_once(operator).map(|parts| (operator, parts)));
        let Some((operator, (key, value))) = found else {
            return Err("constraint expected one operator from ==, !=".to_owned());
        };
        let key = key.trim();
        let value = value.trim();
        if !is_valid_key(key) {
            return Err(format!("key '{key}' is invalid"));
        }
        if value.contains("==") || value.contains("!=") || !is_valid_value(value) {
            return Err(format!("value '{value}' is invalid"));
        }
        Ok(Self {
            attribute: Attribute::from_key(key),
            is_equal: operator == "==",
            value: value.to_owned(),
        })
    }

    /// Returns the constraints of a placement. Skips invalid ones, which request validation has
    /// already rejected.
    pub fn from_placement(placement: Option<&Placement>) -> Vec<Self> {
        let texts = placement.map_or(&[][..], |placement| &placement.constraints);
        texts
            .iter()
            .filter_map(|text| Self::parse(text).ok())
            .collect()
    }

    /// Returns true if `node` satisfies the constraint. Unknown keys never match, a missing label
    /// counts as empty, and values are compared case-insensitively.
    pub fn is_met_by(&self, node: &Node) -> bool {
        let description = &node.description;
        match &self.attribute {
            Attribute::Id => self.accepts(node.id.as_str()),
            Attribute::Hostname => self.accepts(&description.hostname),
            Attribute::Address => self.accepts_address(&node.addr),
            Attribute::Role => self.accepts(match node.spec.role {
                NodeRole::Worker => "worker",
                NodeRole::Manager => "manager",
            }),
            Attribute::Os => self.accepts(&description.platform.os),
            Attribute::Architecture => {
                let raw = description.platform.architecture.as_str();
                let expected = normalize_arch(&self.value);
                let is_match = self.value.eq_ignore_ascii_case(raw)
                    || expected.eq_ignore_ascii_case(raw)
                    || expected.eq_ignore_ascii_case(arch_family(raw));
                is_match == self.is_equal
            }
            Attribute::NodeLabel(label) => self.accepts_label(&node.spec.labels, label),
            Attribute::EngineLabel(label) => self.accepts_label(&description.engine.labels, label),
            Attribute::Unknown => false,
        }
    }

    fn accepts(&self, actual: &str) -> bool {
        self.value.eq_ignore_ascii_case(actual) == self.is_equal
    }

    fn accepts_label(&self, labels: &Labels, label: &str) -> bool {
        self.accepts(labels.get(label).map_or("", String::as_str))
    }

    /// Matches `addr` against an IP address or CIDR block. Any other value never matches.
    fn accepts_address(&self, addr: &str) -> bool {
        let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
        let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
        let Some(block) = parse_block(&self.value) else {
            return false;
        };
        let is_within = ip.is_ok_and(|ip| block.contains(&ip));
        is_within == self.is_equal
    }
}

impl Attribute {
    fn from_key(key: &str) -> Self {
        let lower = key.to_ascii_lowercase();
        let label = |prefix: &str| {
            let rest = lower.strip_prefix(prefix)?;
            let own = key.get(key.len() - rest.len()..)?;
            (!own.is_empty()).then(|| own.to_owned())
        };
        match lower.as_str() {
            "node.id" => Self::Id,
            "node.hostname" => Self::Hostname,
            "node.ip" => Self::Address,
            "node.role" => Self::Role,
            "node.platform.os" => Self::Os,
            "node.platform.arch" => Self::Architecture,
            _ => match (label(NODE_LABEL_PREFIX), label(ENGINE_LABEL_PREFIX)) {
                (Some(label), _) => Self::NodeLabel(label),
                (_, Some(label)) => Self::EngineLabel(label),
                (None, None) => Self::Unknown,
            },
        }
    }
}

const NODE_LABEL_PREFIX: &str = "node.labels.";
const ENGINE_LABEL_PREFIX: &str = "engine.labels.";

/// Decides which nodes may run a service's tasks, regardless of the resources in use there.
#[derive(Clone, Debug, Default)]
pub struct Eligibility {
    constraints: Vec<Constraint>,
    /// The platforms that the image supports. Empty if unspecified.
    platforms: Vec<Platform>,
}

impl Eligibility {
    pub fn from_placement(placement: Option<&Placement>) -> Self {
        Self {
            constraints: Constraint::from_placement(placement),
            platforms: placement.map_or_else(Vec::new, |spec| spec.platforms.clone()),
        }
    }

    /// The service's own `platform` takes the place of those that its image offers.
    pub fn of_service(labels: &Labels, task: &TaskSpec) -> Self {
        let mut eligibility = Self::from_placement(task.placement.as_ref());
        if let Some(platform) = ContainerOptions::of(labels).required_platform() {
            eligibility.platforms = vec![platform];
        }
        eligibility
    }

    /// Returns true if `node` passes all checks. The planner runs them one by one to report which
    /// one excludes a node.
    pub fn includes(&self, node: &Node) -> bool {
        node.takes_tasks() && self.are_constraints_met_by(node) && self.supports_platform(node)
    }

    pub fn are_constraints_met_by(&self, node: &Node) -> bool {
        self.constraints
            .iter()
            .all(|constraint| constraint.is_met_by(node))
    }

    /// Returns true if the image supports the node's platform.
    pub fn supports_platform(&self, node: &Node) -> bool {
        let own = &node.description.platform;
        // Docker's client sends an empty architecture for `arm`. If no platform names an
        // architecture, empty matches any node. Otherwise it means ARM.
        let has_named_arch = self.platforms.iter().any(|it| !it.architecture.is_empty());
        let family = arch_family(&own.architecture);
        let is_arm = matches!(family, "arm" | "arm64");
        let is_compatible = |arch: &str| match arch {
            "" => !has_named_arch || is_arm,
            // 64-bit nodes also run 32-bit images.
            "arm" => is_arm,
            "386" => matches!(family, "386" | "amd64"),
            arch => arch == family || arch == normalize_arch(&own.architecture),
        };
        self.platforms.is_empty()
            || self.platforms.iter().any(|platform| {
                let is_arch = own.architecture.is_empty()
                    || is_compatible(normalize_arch(&platform.architecture));
                let is_os = platform.os.is_empty() || own.os.is_empty() || platform.os == own.os;
                is_arch && is_os
            })
    }
}

/// A spread preference: the label whose values tasks are spread across.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spread {
    attribute: Attribute,
}

impl Spread {
    /// Returns the spread preferences that name a label. Others are ignored, as in Docker.
    pub fn from_placement(placement: Option<&Placement>) -> Vec<Self> {
        let preferences = placement.map_or(&[][..], |placement| &placement.preferences);
        let spreads = preferences
            .iter()
            .filter_map(|preference| preference.spread.as_ref());
        spreads
            .map(|spread| Attribute::from_key(&spread.spread_descriptor))
            .filter(|attribute| {
                matches!(
                    attribute,
                    Attribute::NodeLabel(_) | Attribute::EngineLabel(_)
                )
            })
            .map(|attribute| Self { attribute })
            .collect()
    }

    /// Returns the node's value for the label, or an empty string.
    pub fn value<'a>(&self, node: &'a Node) -> &'a str {
        let found = match &self.attribute {
            Attribute::NodeLabel(label) => node.spec.labels.get(label),
            Attribute::EngineLabel(label) => node.description.engine.labels.get(label),
            _ => None,
        };
        found.map_or("", String::as_str)
    }
}

/// Parses an IP address or CIDR block. A prefix that is longer than the address selects only that
/// address.
fn parse_block(text: &str) -> Option<ipnet::IpNet> {
    let (base, bits) = text.split_once('/').unwrap_or((text, "128"));
    let base: std::net::IpAddr = base.parse().ok()?;
    let bits = u8::try_from(bits.parse::<u32>().ok()?).unwrap_or(u8::MAX);
    Some(ipnet::IpNet::new(base, bits).unwrap_or_else(|_| base.into()))
}

/// Converts the kernel's architecture name to the one that Go and images use.
fn normalize_arch(arch: &str) -> &str {
    match arch {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Returns the image architecture for a node's architecture. All 32-bit ARM variants map to `arm`.
fn arch_family(arch: &str) -> &str {
    match arch {
        "armv6l" | "armv7l" | "armv8l" => "arm",
        other => normalize_arch(other),
    }
}

fn is_valid_key(key: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '/');
    key.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') && key.chars().all(is_allowed)
}

fn is_valid_value(value: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || " -_:.*()?+[]\\^$|/@".contains(c);
    !value.is_empty() && value.chars().all(is_allowed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node() -> Node {
        let mut node = Node {
            id: "abc".into(),
            addr: "10.1.2.3:2377".into(),
            ..Node::default()
        };
        node.spec.labels.insert("disk".into(), "SSD".into());
        node.description.hostname = "pi-1".into();
        node.description.platform.architecture = "aarch64".into();
        node.description.platform.os = "linux".into();
        node
    }

    #[test]
    fn constraints_match_node_attributes() {
        let table = [
            ("node.id==abc", true),
            ("node.hostname != pi-1", false),
            ("node.role == worker", true),
            ("node.role==manager", false),
            ("node.labels.disk==ssd", true),
            ("node.labels.Disk==ssd", false),
            ("NODE.LABELS.disk == ssd", true),
            ("node.labels.gone!=x", true),
            ("node.labels.gone==x", false),
            ("engine.labels.disk==ssd", false),
            ("node.platform.arch==arm64", true),
            ("node.platform.arch==aarch64", true),
            ("node.platform.os==Linux", true),
            ("node.ip==10.1.2.3", true),
            ("node.ip==10.1.0.0/16", true),
            ("node.ip!=10.1.0.0/16", false),
            ("node.ip!=nonsense", false),
            ("node.nothing==x", false),
            ("node.nothing!=x", false),
            ("node.labels.==x", false),
        ];
        for (text, expected) in table {
            let constraint = Constraint::parse(text).unwrap();
            assert_eq!(constraint.is_met_by(&node()), expected, "{text}");
        }
    }

    #[test]
    fn architecture_constraints_accept_aliases() {
        let table = [
            ("x86_64", "amd64", true),
            ("amd64", "x86_64", true),
            ("armv7l", "arm", true),
            ("armv7l", "armv7l", true),
            ("armv7l", "armv6l", false),
            ("armv7l", "arm64", false),
        ];
        for (own, named, expected) in table {
            let mut node = node();
            node.description.platform.architecture = own.into();
            for (operator, expected) in [("==", expected), ("!=", !expected)] {
                let text = format!("node.platform.arch{operator}{named}");
                let constraint = Constraint::parse(&text).unwrap();
                assert_eq!(constraint.is_met_by(&node), expected, "{own}: {text}");
            }
        }
    }

    #[test]
    fn image_platforms_select_compatible_nodes() {
        let machines = ["aarch64", "armv7l", "", "x86_64"];
        let table: [(&[&str], [bool; 4]); 7] = [
            (&[], [true; 4]),
            (&["linux/arm64", "linux/arm"], [true, true, true, false]),
            (&["linux/arm"], [true, true, true, false]),
            (&["linux/arm64"], [true, false, true, false]),
            (&["linux/amd64"], [false, false, true, true]),
            (&["linux/386"], [false, false, true, true]),
            (&["windows/amd64"], [false; 4]),
        ];
        for (image, expected) in table {
            let platforms = image.iter().filter_map(|text| text.split_once('/'));
            let platforms = platforms.map(|(os, architecture)| Platform {
                architecture: architecture.into(),
                os: os.into(),
            });
            let eligibility = Eligibility {
                platforms: platforms.collect(),
                ..Eligibility::default()
            };
            let actual = machines.map(|machine| {
                let mut node = node();
                node.description.platform.architecture = machine.into();
                eligibility.supports_platform(&node)
            });
            assert_eq!(actual, expected, "{image:?}");
        }
    }

    #[test]
    fn parse_errors_use_dockers_messages() {
        let table = [
            ("node.role", "constraint expected one operator from ==, !="),
            ("node role==x", "key 'node role' is invalid"),
            ("node.role==", "value '' is invalid"),
        ];
        for (text, expected) in table {
            assert_eq!(Constraint::parse(text).unwrap_err(), expected);
        }
    }
}
