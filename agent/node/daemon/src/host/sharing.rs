//! Tells the machine's own agent from one of several that run in namespaces on it.

use skep_base::files::FileId;
use std::path::Path;

/// What this process shares with the machine's init process.
#[derive(Clone, Copy)]
pub(crate) struct Sharing {
    network: bool,
    hostname: bool,
    etc: bool,
}

impl Sharing {
    pub(crate) fn read() -> Self {
        Self {
            network: shares("1", "ns/net").unwrap_or(false),
            hostname: is_shared("ns/uts"),
            etc: is_shared("root/etc"),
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

/// Returns whether the agent may create a file in `dir`: it is the machine's own agent, or has a
/// directory of its own there.
pub(crate) fn may_change(dir: &Path) -> bool {
    // The kernel would resolve an absolute symlink below another process's root in our own.
    let is_private = |dir: &Path| !is_shared(&format!("root{}", dir.display()));
    Sharing::read().is_the_machine() || dir.canonicalize().is_ok_and(|dir| is_private(&dir))
}

/// Compares a file below `/proc/self` with that of another process. `None` if either is unreadable.
fn shares(process: &str, path: &str) -> Option<bool> {
    let id = |process: &str| FileId::of(Path::new(&format!("/proc/{process}/{path}")));
    Some(id("self")? == id(process)?)
}

fn is_shared(path: &str) -> bool {
    // A sandbox may hide init. What the parent does not share is then still this process's
    // own. Anything unknown counts in the way that changes least.
    let parent = std::os::unix::process::parent_id().to_string();
    let known = shares("1", path).or_else(|| shares(&parent, path));
    known.unwrap_or(true)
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
