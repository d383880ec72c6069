//! Spells the commands that list a stack's past and return to it, for every message that advises one.

/// The owner of a Compose project gets the verbs of `compose`, and any other those of `stack`.
#[derive(Clone, Copy, Debug)]
pub struct WaysBack<'a> {
    pub stack: &'a str,
    pub is_project: bool,
}

impl WaysBack<'_> {
    pub fn history(self) -> String {
        self.command("history", &[], None)
    }

    pub fn rollback(self, revision: u64) -> String {
        self.command("rollback", &[], Some(revision))
    }

    pub fn rollback_with_data(self, revision: Option<u64>) -> String {
        self.command("rollback", &["--with-data"], revision)
    }

    /// Returns the command that runs `revision` on the data of any point.
    pub fn rollback_with_point(self, point: &str, revision: u64) -> String {
        self.command(
            "rollback",
            &["--with-data", "--point", point],
            Some(revision),
        )
    }

    /// Returns the command for a point at which `revision` ran.
    pub fn return_to(self, point: &str, revision: u64) -> String {
        if self.is_project {
            self.command("rollback", &[point], None)
        } else {
            self.rollback_with_point(point, revision)
        }
    }

    /// Says how to find another point of `volume`, and return to it.
    pub fn other_points(self, volume: &str) -> String {
        if self.is_project {
            let rollback = self.command("rollback", &["POINT"], None);
            format!("choose a point of `{}` with `{rollback}`", self.history())
        } else {
            format!("choose a point of `skep volume points {volume}` with --point")
        }
    }

    fn command(self, verb: &str, arguments: &[&str], revision: Option<u64>) -> String {
        let revision = revision.map(|number| number.to_string());
        let mut words = if self.is_project {
            [&["skep compose", verb, "-p", self.stack][..], arguments].concat()
        } else {
            [&["skep stack", verb][..], arguments, &[self.stack]].concat()
        };
        words.extend(revision.as_deref());
        words.join(" ")
    }
}
