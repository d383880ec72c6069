//! Helper for running the same scenario against one node with each client.

use skep_tests::{Board, Client, Ran};

/// A client and the node that it talks to. Test suites add their own helper methods.
pub(crate) struct Told<'a> {
    pub(crate) board: &'a Board,
    pub(crate) client: Client,
}

impl Told<'_> {
    /// Runs a scenario with each client in turn.
    pub(crate) fn by_both(board: &Board, story: impl Fn(&Told)) {
        for client in Client::BOTH {
            story(&Told { board, client });
        }
    }

    #[track_caller]
    pub(crate) fn say(&self, words: &[&str]) -> Ran {
        self.board.client(self.client, words)
    }

    #[track_caller]
    pub(crate) fn say_with(&self, words: &[&str], input: &[u8]) -> Ran {
        self.board.client_with_input(self.client, words, input)
    }

    /// Returns `what` with the client's name appended.
    pub(crate) fn name(&self, what: &str) -> String {
        format!("{what}-{:?}", self.client).to_lowercase()
    }
}
