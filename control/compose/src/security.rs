//! Parses `security_opt`, which has the syntax of `run --security-opt`.

use super::error::ComposeError;
use super::resolve::absolute_path;
use super::section::{DroppedKeys, Section};
use super::yaml::node::{Node, Value};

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
        split_option(&self.text)
    }

    /// Returns the path of the seccomp profile, unless the profile is built in or inline.
    pub(super) fn profile_path(&self) -> Option<&str> {
        match self.parts() {
            ("seccomp", "" | "builtin" | "default" | "unconfined") => None,
            ("seccomp", value) => (!value.trim_start().starts_with('{')).then_some(value),
            _ => None,
        }
    }

    /// Makes the profile's path absolute, relative to `dir`.
    pub(super) fn resolve_path(&mut self, dir: &str) {
        if let Some(path) = self.profile_path() {
            self.text = format!("seccomp={}", absolute_path(dir, path));
        }
    }
}

/// Splits an option at `=`, or at `:` as in older files.
fn split_option(text: &str) -> (&str, &str) {
    text.split_once(['=', ':']).unwrap_or((text, ""))
}

/// Returns true if an option takes effect. Nodes never apply AppArmor or SELinux labels, so options
/// that disable them count as effective.
pub(super) fn is_supported(option: &str) -> bool {
    matches!(
        split_option(option),
        ("no-new-privileges" | "seccomp", _) | ("apparmor", "unconfined") | ("label", "disable")
    )
}

/// Returns true if all of a service's options take effect.
pub(super) fn all_supported(options: &Node) -> bool {
    let mut all = options.items().unwrap_or_default().iter();
    all.all(|option| option.text().is_ok_and(is_supported))
}

impl Section for SecurityOption {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let text = node.text()?.to_owned();
        let profile = None;
        Ok(Self { text, profile })
    }
    fn merge_from(&mut self, over: Self) {
        *self = over;
    }
    fn is_empty(&self) -> bool {
        self.text.is_empty()
    }
    fn print(&self) -> Value {
        Value::text(&self.text)
    }
}
