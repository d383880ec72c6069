//! Tells the machine's own agent from one of several that run in namespaces on it.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

/// What this process shares with the machine's init process.
#[derive(Clone, Copy)]
pub(crate) struct Sharing {
    network: bool,
    hostname: bool,
    etc: bool,
}

impl Sharing {
    pub(crate) fn read() -> Self {
        let shares = |process: &str, path: &str| {
            let id = |process: &str| {
                let metadata = fs::metadata(format!("/proc/{process}/{path}")).ok()?;
                Some((metadata.dev(), metadata.ino()))
            };
            Some(id("self")? == id(process)?)
        };
        // A sandbox may hide init. What the parent does not share is then still this process's
        // own. Anything unknown counts in the way that changes least.
        let parent = std::os::unix::process::parent_id().to_string();
        let is_shared = |path| shares("1", path).or_else(|| shares(&parent, path));
        Self {
            network: shares("1", "ns/net").unwrap_or(false),
            hostname: is_shared("ns/uts").unwrap_or(true),
            etc: is_shared("root/etc").unwrap_or(true),
        }
    }

    /// Returns whether this is the machine's own agent.
    pub(crate) fn is_the_machine(self) -> bool {
        self.network && self.hostname
    }

    /// Returns whether the agent may set the kernel's host name, and whether it may edit /etc.
    pub(crate) fn permissions(self) -> (bool, bool) {
        let is_the_machine = self.is_the_machine();
        (
            is_the_machine || !self.hostname,
            is_the_machine || !self.etc,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_in_namespaces_changes_only_what_is_its_own() {
        let permissions = |network, hostname, etc| {
            Sharing {
                network,
                hostname,
                etc,
            }
            .permissions()
        };
        assert_eq!(permissions(true, true, true), (true, true));
        assert_eq!(permissions(false, true, true), (false, false));
        assert_eq!(permissions(false, false, true), (true, false));
        assert_eq!(permissions(true, false, true), (true, false));
        assert_eq!(permissions(false, false, false), (true, true));
    }
}
