//! Helper for running the same scenario against one node with each client.

use skep_tests::{Client, CmdOutput, Node};

/// A client and the node that it talks to. Test suites add their own helper methods.
pub(crate) struct Session<'a> {
    pub(crate) node: &'a Node,
    pub(crate) client: Client,
}

impl Session<'_> {
    /// Runs a scenario with each client in turn.
    pub(crate) fn with_both_clients(node: &Node, scenario: impl Fn(&Session)) {
        for client in Client::BOTH {
            scenario(&Session { node, client });
        }
    }

    #[track_caller]
    pub(crate) fn run(&self, args: &[&str]) -> CmdOutput {
        self.node.client(self.client, args)
    }

    #[track_caller]
    pub(crate) fn run_with_input(&self, args: &[&str], input: &[u8]) -> CmdOutput {
        self.node.client_with_input(self.client, args, input)
    }

    /// Returns `prefix` with the client's name appended.
    pub(crate) fn unique_name(&self, prefix: &str) -> String {
        format!("{prefix}-{:?}", self.client).to_lowercase()
    }
}
