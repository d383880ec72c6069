//! Reads a `.dockerignore`, with the meaning that Docker gives it: the last pattern that matches a
//! path or one of its directories decides.

use regex::Regex;
use skep_base::files::with_slashes;
use skep_console::exit::CliResult;
use skep_units::error_text;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

pub struct DockerIgnore {
    /// The directory that the patterns are relative to.
    root: PathBuf,
    patterns: Vec<Pattern>,
}

struct Pattern {
    regex: Regex,
    /// It begins with `!`, and includes again what an earlier one excludes.
    is_exception: bool,
    /// It can match something within a directory.
    is_deep: bool,
}

impl DockerIgnore {
    /// A missing `file` excludes nothing. One that cannot be understood is an error, because it may
    /// be all that keeps a password out.
    pub fn read(root: &Path, file: &Path) -> CliResult<Self> {
        let bytes = match fs::read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => {
                read.map_err(|error| format!("open {}: {}", file.display(), error_text(&error)))?
            }
        };
        let parsed = Self::parse(root, &skep_units::text::decode_marking(&bytes));
        Ok(parsed.map_err(|problem| format!("{}: {problem}", file.display()))?)
    }

    pub fn parse(root: &Path, text: &str) -> Result<Self, String> {
        let mut patterns = Vec::new();
        for line in text
            .lines()
            .filter(|line| !line.starts_with('#'))
            .map(str::trim)
        {
            if line.contains(char::REPLACEMENT_CHARACTER) {
                return Err(format!(
                    "the pattern {line:?} is not UTF-8: save the file as UTF-8"
                ));
            }
            let is_exception = line.starts_with('!');
            let glob = cleaned(line.trim_prefix('!').trim());
            if glob.is_empty() {
                continue;
            }
            let regex = Regex::new(&to_regex(&glob));
            patterns.push(Pattern {
                regex: regex.map_err(|_| format!("invalid pattern {line:?}: correct it"))?,
                is_exception,
                is_deep: glob.contains('/') || glob.contains("**"),
            });
        }
        let root = root.to_owned();
        Ok(Self { root, patterns })
    }

    /// Returns true if nothing at or below `path` is wanted. Patterns that match only `wanted`, a
    /// directory above it, or one above that, do not count.
    pub fn excludes(&self, path: &Path, wanted: &Path) -> bool {
        if self.patterns.is_empty() || !self.is_matched(path, wanted) {
            return false;
        }
        let mut patterns = self.patterns.iter();
        let may_hold_exception = patterns.any(|pattern| pattern.is_exception && pattern.is_deep);
        match fs::read_dir(path) {
            Ok(children) if may_hold_exception && !path.is_symlink() => children
                .flatten()
                .all(|child| self.excludes(&child.path(), wanted)),
            _ => true,
        }
    }

    fn is_matched(&self, path: &Path, wanted: &Path) -> bool {
        let below = path
            .ancestors()
            .take_while(|above| *above != wanted && *above != self.root);
        let relative = below.filter_map(|above| above.strip_prefix(&self.root).ok());
        let names: Vec<_> = relative.map(with_slashes).collect();
        let matches = |pattern: &&Pattern| names.iter().any(|name| pattern.regex.is_match(name));
        let last = self.patterns.iter().rfind(matches);
        last.is_some_and(|pattern| !pattern.is_exception)
    }
}

/// Removes what Go's `filepath.Clean` does, and the leading slash.
fn cleaned(glob: &str) -> String {
    let glob = with_slashes(glob);
    let mut parts = Vec::new();
    for part in glob.split('/') {
        match part {
            "" | "." => {}
            ".." if !parts.is_empty() => drop(parts.pop()),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

fn to_regex(glob: &str) -> String {
    let literal = |letter: char| regex::escape(letter.encode_utf8(&mut [0; 4]));
    let mut regex = "(?s)^".to_owned();
    let mut letters = glob.chars().peekable();
    let mut is_in_class = false;
    while let Some(letter) = letters.next() {
        match letter {
            '\\' => regex += &literal(letters.next().unwrap_or(letter)),
            '^' | '-' if is_in_class => regex.push(letter),
            '[' | ']' if is_in_class == (letter == ']') => {
                is_in_class = !is_in_class;
                regex.push(letter);
            }
            _ if is_in_class => regex += &literal(letter),
            '*' if letters.next_if_eq(&'*').is_some() => {
                regex += match letters.next_if_eq(&'/') {
                    Some(_) => "(.*/)?",
                    None => ".*",
                };
            }
            '*' => regex += "[^/]*",
            '?' => regex += "[^/]",
            _ => regex += &literal(letter),
        }
    }
    regex + "$"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_docker() {
        let root = Path::new("/no-such-project");
        for (patterns, wanted, path, is_excluded) in [
            ("shop/", "", "shop/admin.txt", true),
            ("/shop\r\n", "", "shop", true),
            ("./a/../shop", "", "shop", true),
            ("shop", "", "a/shop", false),
            ("# shop", "", "# shop", false),
            ("*.log", "", "a/b.log", false),
            ("**/*.log", "", "b.log", true),
            ("**/*.log", "", "a/c/b.log", true),
            ("a/**", "", "a/b/c", true),
            ("*/temp?", "", "a/temp1/x", true),
            ("[a-c].txt", "", "b.txt", true),
            ("[^a-c].txt", "", "b.txt", false),
            ("a+(b).txt", "", "a+(b).txt", true),
            ("*.md\n!README.md", "", "README.md", false),
            ("!README.md\n*.md", "", "README.md", true),
            ("*\n!src", "", "src/main.c", false),
            // A mount names the directory.
            ("data", "data", "data/a", false),
            ("*", "data", "data/a", false),
            ("data/*.key", "data", "data/a.key", true),
        ] {
            let ignore = DockerIgnore::parse(root, patterns).unwrap();
            let found = ignore.excludes(&root.join(path), &root.join(wanted));
            assert_eq!(found, is_excluded, "{patterns:?} {path}");
        }
        assert!(DockerIgnore::parse(root, "[a").is_err());
    }

    #[test]
    fn a_directory_stays_for_an_exception_in_it() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path();
        for file in ["a/keep", "a/drop", "b/drop"] {
            fs::create_dir_all(root.join(file).parent().unwrap()).unwrap();
            fs::write(root.join(file), "").unwrap();
        }
        let ignore = DockerIgnore::parse(root, "*\n!a/keep").unwrap();
        let excluded =
            ["a", "a/keep", "a/drop", "b"].map(|path| ignore.excludes(&root.join(path), root));
        assert_eq!(excluded, [false, false, true, true]);
    }
}
