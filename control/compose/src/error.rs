//! Errors in a stack file, with their position, field and suggested fix.

use super::yaml::node::Node;
use std::fmt;

/// A 1-based position in a file. The default value means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

/// An error in a stack file. Displayed as `FILE:LINE:COLUMN: FIELD WHAT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ComposeError {
    pub(super) file: String,
    pub(super) position: Position,
    /// The field's path, innermost name first.
    path: Vec<String>,
    message: String,
}

impl ComposeError {
    pub(super) fn new(position: Position, message: impl Into<String>) -> Self {
        Self {
            file: String::new(),
            position,
            path: Vec::new(),
            message: message.into(),
        }
    }

    /// Adds the name of the enclosing field to the path.
    pub(super) fn within(mut self, name: impl Into<String>) -> Self {
        self.path.push(name.into());
        self
    }

    /// Adds a second error as a further line.
    pub(super) fn followed_by(mut self, other: &Self) -> Self {
        self.message = format!("{}\n{other}", self.message);
        self
    }

    pub(super) fn in_file(mut self, name: &str) -> Self {
        name.clone_into(&mut self.file);
        self
    }
}

impl ComposeError {
    /// Fills in a missing position from the field's path, using the deepest match. If no file is
    /// set and several match equally, the later one wins.
    pub(super) fn locate(mut self, files: &[(String, Node)]) -> Self {
        if self.position != Position::default() {
            return self;
        }
        let path = || self.path.iter().rev().map(String::as_str);
        let files = files.iter();
        let files = files.filter(|(name, _)| self.file.is_empty() || self.file == *name);
        let found = files.map(|(name, root)| (root.locate(path()), name));
        if let Some(((_, position), name)) = found.max_by_key(|((depth, _), _)| *depth) {
            self.position = position;
            name.clone_into(&mut self.file);
        }
        self
    }
}

impl std::error::Error for ComposeError {}

impl fmt::Display for ComposeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.file.is_empty() {
            write!(f, "{}:", self.file)?;
            if self.position != Position::default() {
                write!(f, "{}:{}:", self.position.line, self.position.column)?;
            }
            f.write_str(" ")?;
        }
        if !self.path.is_empty() {
            let path: Vec<&str> = self.path.iter().rev().map(String::as_str).collect();
            write!(f, "{} ", path.join("."))?;
        }
        f.write_str(&self.message)
    }
}

/// Returns the closest word in `known`, if at most a third of the letters differ. Ignores case, and
/// treats `-` as `_`.
pub(super) fn closest_match<'a>(
    word: &str,
    known: impl IntoIterator<Item = &'a str>,
) -> Option<&'a str> {
    let normalize = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    let word = normalize(word);
    known
        .into_iter()
        .map(|known| (edit_distance(&word, &normalize(known)), known))
        .filter(|(distance, known)| distance * 3 <= word.len().max(known.len()))
        .min()
        .map(|(_, known)| known)
}

/// Returns the edit distance: insertions, deletions, substitutions and adjacent transpositions.
fn edit_distance(one: &str, other: &str) -> usize {
    let one = one.as_bytes();
    let other = other.as_bytes();
    let mut rows = vec![(0..=other.len()).collect::<Vec<usize>>()];
    for i in 1..=one.len() {
        let mut row = vec![i];
        for j in 1..=other.len() {
            let differs = usize::from(one[i - 1] != other[j - 1]);
            let mut best = (rows[i - 1][j] + 1)
                .min(row[j - 1] + 1)
                .min(rows[i - 1][j - 1] + differs);
            let swapped =
                i > 1 && j > 1 && one[i - 1] == other[j - 2] && one[i - 2] == other[j - 1];
            if swapped {
                best = best.min(rows[i - 2][j - 2] + 1);
            }
            row.push(best);
        }
        rows.push(row);
    }
    rows[one.len()][other.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_similar_words_are_suggested() {
        let known = ["image", "networks", "healthcheck", "cap_add", "env_file"];
        assert_eq!(closest_match("imgae", known), Some("image"));
        assert_eq!(closest_match("network", known), Some("networks"));
        assert_eq!(closest_match("healthCheck", known), Some("healthcheck"));
        assert_eq!(closest_match("env-file", known), Some("env_file"));
        assert_eq!(closest_match("frobnicate", known), None);
        assert_eq!(closest_match("", known), None);
    }

    #[test]
    fn a_problem_shows_its_file_position_and_field() {
        let error = ComposeError::new(Position { line: 3, column: 7 }, "must be a list")
            .within("ports")
            .within("web")
            .within("services")
            .in_file("a.yml");
        assert_eq!(
            error.to_string(),
            "a.yml:3:7: services.web.ports must be a list"
        );
    }
}
