//! Collects what a project was read from, for the fleet to keep.
//!
//! Invariant: each input is among the files, or is named as unread or left out.

use crate::Project;
use crate::env_files::required_env_files;
use crate::load::{FILES_VARIABLE, NAME_VARIABLE, Reading, without_dots};
use skep_base::files::{mode_and_owner, with_slashes};
use skep_compose::{PROFILES, Stack};
use skep_model::project_files::{
    FILE_BYTES_MAX, FILES_MAX, KeptFile, OwnedDirectory, ProjectFiles,
};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The name under which the variables of the owner's shell are kept.
const SHELL_FILE: &str = ".env.shell";
/// Every shell sets these, and its own values are the right ones.
const SHELLS_OWN: [&str; 4] = ["HOME", "PATH", "PWD", "USER"];

/// The paths are absolute, or relative to the current directory.
#[derive(Clone, Default)]
pub(crate) struct Inputs {
    /// The Compose files that the command began with.
    first: Vec<String>,
    /// The files of variables that it began with.
    pub(crate) variables: Vec<String>,
    /// All further files that were read, or tried.
    others: Vec<String>,
    /// The files of secrets and configs.
    contents: Vec<String>,
    /// The variables that secrets and configs are made of.
    content_variables: Vec<String>,
    profiles: Vec<String>,
    has_own_name: bool,
}

impl Inputs {
    pub(crate) fn new(first: &[String], reading: Reading<'_>, has_own_name: bool) -> Self {
        Self {
            first: first.to_vec(),
            profiles: reading.profiles.to_vec(),
            has_own_name,
            ..Self::default()
        }
    }

    pub(crate) fn add_variable_files(&mut self, chosen: &[String], dot_envs: &[PathBuf]) {
        self.variables = chosen.to_vec();
        if chosen.is_empty() {
            let present = dot_envs.iter().filter(|path| path.is_file());
            self.variables.extend(present.map(with_slashes));
        }
    }

    pub(crate) fn add_file(&mut self, path: &str) {
        self.others.push(path.to_owned());
    }

    pub(crate) fn add_contents(&mut self, stack: &Stack) {
        for content in stack.secrets.values().chain(stack.configs.values()) {
            if !content.file.is_empty() {
                self.contents.push(content.file.clone());
            }
            self.content_variables
                .push(content.environment.name.clone());
        }
    }
}

/// Returns `None` for a path on another drive than `dir`.
fn relative(dir: &Path, path: &Path) -> Option<String> {
    let path = without_dots(&std::path::absolute(path).ok()?);
    let mut above = dir.ancestors().enumerate();
    above.find_map(|(steps, top)| {
        let below = path.strip_prefix(top).ok()?;
        Some("../".repeat(steps) + &with_slashes(below))
    })
}

/// Returns the names that follow a dollar sign.
fn mentioned(text: &str) -> impl Iterator<Item = String> {
    let unescaped = text.split("$$");
    unescaped
        .flat_map(|part| part.split('$').skip(1))
        .map(|rest| {
            let letters = rest.trim_start_matches('{').chars();
            let name =
                letters.take_while(|letter| letter.is_ascii_alphanumeric() || *letter == '_');
            name.collect()
        })
}

fn env_line(name: &str, value: &str) -> String {
    let mut quoted = value.replace('\\', "\\\\");
    for (plain, escaped) in [("\"", "\\\""), ("$", "\\$"), ("\n", "\\n"), ("\r", "\\r")] {
        quoted = quoted.replace(plain, escaped);
    }
    format!("{name}=\"{quoted}\"\n")
}

impl Project {
    /// Returns its files as they are now, with the command that deploys them as `stack`. That is
    /// `skep compose up` if `is_compose`, and otherwise `skep up`.
    pub fn files_to_keep(&self, stack: &str, is_compose: bool) -> ProjectFiles {
        let shell = std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect();
        let [_, uid, gid] = fs::metadata(&self.dir).map_or([0; 3], |dir| mode_and_owner(&dir, &[]));
        let mut kept = ProjectFiles {
            directory: OwnedDirectory {
                path: with_slashes(&self.dir),
                uid,
                gid,
            },
            ..ProjectFiles::default()
        };
        let inputs = &self.inputs;
        let texts = inputs.first.iter().chain(&inputs.variables);
        for path in texts.chain(&inputs.others) {
            self.keep_file(&mut kept, path);
        }
        let used = self.used_variables(&kept, &shell);
        if !used.is_empty() {
            let file = KeptFile::new(used.as_bytes());
            kept.files.insert(SHELL_FILE.to_owned(), file);
        }
        for path in &inputs.contents {
            self.keep_file(&mut kept, path);
        }
        let services = self.loaded.stack.services.values();
        let env_files = services
            .clone()
            .flat_map(|service| required_env_files(service, &self.dir));
        let needed = env_files.chain(inputs.contents.iter().map(PathBuf::from));
        let unread = needed.filter(|path| !path.exists());
        kept.unread = unread
            .filter_map(|path| relative(&self.dir, &path))
            .collect();
        let mounts = services.flat_map(|service| {
            let label = service.deploy.labels.0.get("skep.no-backup");
            let excluded = label.map_or("", String::as_str).split(',');
            let mounts = service.volumes.0.iter();
            mounts
                .filter(move |mount| !excluded.clone().any(|target| target.trim() == mount.target))
        });
        let read_only = mounts.filter(|mount| mount.kind == "bind" && mount.read_only);
        let inside =
            read_only.filter_map(|mount| Path::new(&mount.source).strip_prefix(&self.dir).ok());
        kept.mounted = inside.map(with_slashes).take(FILES_MAX).collect();
        for build in self.loaded.builds().values() {
            if Path::new(&build.context).is_absolute() {
                kept.left_out
                    .insert(format!("the build context {}", build.context));
            }
        }
        kept.command = self.command(stack, is_compose, &shell, !used.is_empty());
        kept
    }

    fn keep_file(&self, kept: &mut ProjectFiles, path: &str) {
        let name = relative(&self.dir, Path::new(path));
        let is_known = name
            .as_ref()
            .is_some_and(|name| kept.files.contains_key(name));
        let found = fs::metadata(path).ok();
        // A pipe has been read already, and is gone or empty by now.
        let is_stream = path == "-" || path.starts_with("/dev/") || path.starts_with("/proc/");
        if is_known || found.is_none() && !is_stream {
            return;
        }
        let room = FILE_BYTES_MAX.saturating_sub(kept.bytes()) as u64;
        let fits = found.is_some_and(|found| found.is_file() && found.len() <= room)
            && kept.files.len() < FILES_MAX - 1;
        let bytes = (fits && !is_stream).then(|| fs::read(path).ok()).flatten();
        match name.zip(bytes) {
            Some((name, bytes)) => _ = kept.files.insert(name, KeptFile::new(&bytes)),
            None if is_stream => _ = kept.left_out.insert("a file from a pipe".to_owned()),
            None => _ = kept.left_out.insert(path.to_owned()),
        }
    }

    /// Returns an env file with those variables of the `shell` on which the project depends.
    fn used_variables(&self, kept: &ProjectFiles, shell: &BTreeMap<String, String>) -> String {
        let mut names: BTreeSet<String> = self.inputs.content_variables.iter().cloned().collect();
        for bytes in kept.files.values().filter_map(KeptFile::bytes) {
            names.extend(mentioned(&skep_compose::decode(&bytes)));
        }
        // A name without a value takes that of the shell.
        for service in self.loaded.stack.services.values() {
            let passed = service
                .environment
                .0
                .iter()
                .filter(|(name, value)| value.is_none() || value.as_ref() == shell.get(*name));
            names.extend(passed.map(|(name, _)| name.clone()));
        }
        let used = shell
            .iter()
            .filter(|(name, _)| names.contains(*name) && !SHELLS_OWN.contains(&name.as_str()));
        used.map(|(name, value)| env_line(name, value)).collect()
    }

    fn command(
        &self,
        stack: &str,
        is_compose: bool,
        shell: &BTreeMap<String, String>,
        has_shell_file: bool,
    ) -> Vec<String> {
        let inputs = &self.inputs;
        let relatives = |paths: &[String]| -> Vec<String> {
            let named = |path: &String| match path.as_str() {
                "-" => None,
                path => relative(&self.dir, Path::new(path)),
            };
            let all = paths.iter();
            all.map(|path| named(path).unwrap_or_else(|| path.clone()))
                .collect()
        };
        let mut flags: Vec<String> = Vec::new();
        let mut add = |flag: &str, value: &str| flags.extend([flag.to_owned(), value.to_owned()]);
        let files = relatives(&inputs.first);
        let is_default = |(path, infix): (&String, &str)| {
            let stem = path.strip_suffix(".yaml").or(path.strip_suffix(".yml"));
            let stem = stem.and_then(|stem| stem.strip_suffix(infix));
            matches!(stem, Some("compose" | "docker-compose"))
        };
        if files.len() > 2
            || !files.iter().zip(["", ".override"]).all(is_default)
            || self.environment.variables.contains_key(FILES_VARIABLE)
        {
            files.iter().for_each(|path| add("-f", path));
        }
        if is_compose && files.first().is_some_and(|path| path.contains('/')) {
            add("--project-directory", ".");
        }
        let mut variables = relatives(&inputs.variables);
        variables.dedup();
        variables.extend(has_shell_file.then(|| SHELL_FILE.to_owned()));
        if variables != [".env"] {
            variables.iter().for_each(|path| add("--env-file", path));
        }
        let of_shell = shell.get(PROFILES).filter(|_| inputs.profiles.is_empty());
        let of_shell = of_shell.into_iter().flat_map(|list| list.split(','));
        for profile in inputs.profiles.iter().map(String::as_str).chain(of_shell) {
            add("--profile", profile);
        }
        let has_own_name = inputs.has_own_name || shell.contains_key(NAME_VARIABLE);
        let name = has_own_name.then_some(stack);
        let flags = flags.iter().map(String::as_str);
        let words: Vec<&str> = if is_compose {
            let name = name.into_iter().flat_map(|name| ["-p", name]);
            let start = ["compose"].into_iter().chain(name);
            start.chain(flags).chain(["up", "-d"]).collect()
        } else {
            ["up"].into_iter().chain(flags).chain(name).collect()
        };
        words.into_iter().map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use skep_compose::{File, Surroundings};

    #[test]
    fn a_kept_variable_is_read_as_it_was() {
        for value in [
            "",
            "a b # c",
            "it's \"$HOME\" ${x}",
            "a\\nb\\",
            "two\nlines",
        ] {
            let mut context = Surroundings {
                folder: String::new(),
                environment: BTreeMap::new(),
                interpolates: true,
            };
            let file = File {
                text: env_line("NAME", value),
                ..File::default()
            };
            context.read_dot_env(&file).unwrap();
            assert_eq!(context.environment["NAME"], value);
        }
        let names: Vec<String> = mentioned("$A ${B:-$C} $$D $$$E").collect();
        assert_eq!(names, ["A", "B", "C", "E"]);
    }
}
