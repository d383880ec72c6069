//! Parses `security_opt`, which has the syntax of `run --security-opt`.

use super::node::{Node, Value};
use super::part::{Dropped, Part};
use super::problem::Problem;
use super::resolve::absolute;

/// One option, such as `no-new-privileges` or `seccomp=profile.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SecurityOption {
    /// The option as written in the stack file.
    pub text: String,
    /// The contents of the seccomp profile file that the option names.
    pub(super) profile: Option<String>,
}

impl SecurityOption {
    /// Replaces the profile's path with its contents, for a stack that is used on another machine.
    pub fn take_in_file(&mut self) {
        if let Some(profile) = self.profile.take() {
            self.text = format!("seccomp={profile}");
        }
    }

    /// Returns the option's name and value.
    pub(super) fn parts(&self) -> (&str, &str) {
        parts(&self.text)
    }

    /// Returns the path of the seccomp profile, unless the profile is built in or inline.
    pub(super) fn file(&self) -> Option<&str> {
        match self.parts() {
            ("seccomp", "" | "builtin" | "default" | "unconfined") => None,
            ("seccomp", value) => (!value.trim_start().starts_with('{')).then_some(value),
            _ => None,
        }
    }

    /// Makes the profile's path absolute, relative to `folder`.
    pub(super) fn start_from(&mut self, folder: &str) {
        if let Some(path) = self.file() {
            self.text = format!("seccomp={}", absolute(folder, path));
        }
    }
}

/// Splits an option at `=`, or at `:` as in older files.
fn parts(text: &str) -> (&str, &str) {
    text.split_once(['=', ':']).unwrap_or((text, ""))
}

/// Returns true if all of a service's options take effect. Nodes never apply AppArmor or SELinux
/// labels, so options that disable them count as effective.
pub(super) fn is_heeded(options: &Node) -> bool {
    let is_heeded = |option: &Node| match &option.value {
        Value::Text(text) => matches!(
            parts(text),
            ("no-new-privileges" | "seccomp", _)
                | ("apparmor", "unconfined")
                | ("label", "disable")
        ),
        _ => false,
    };
    options.items().is_ok_and(|all| all.iter().all(is_heeded))
}

impl Part for SecurityOption {
    fn read(node: &Node, _: &mut Dropped) -> Result<Self, Problem> {
        let text = node.text()?.to_owned();
        let profile = None;
        Ok(Self { text, profile })
    }
    fn lay_over(&mut self, over: Self) {
        *self = over;
    }
    fn is_empty(&self) -> bool {
        self.text.is_empty()
    }
    fn print(&self) -> Value {
        Value::text(&self.text)
    }
}
