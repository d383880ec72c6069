//! Errors in a stack file, with their position, field and suggested fix.

use super::node::Node;
use std::fmt;

/// A 1-based position in a file. The default value means unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub line: usize,
    pub column: usize,
}

/// An error in a stack file. Displayed as `FILE:LINE:COLUMN: FIELD WHAT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub(super) file: String,
    pub(super) place: Place,
    /// The field's path, innermost name first.
    path: Vec<String>,
    what: String,
}

impl Problem {
    pub(super) fn new(place: Place, what: impl Into<String>) -> Self {
        Self {
            file: String::new(),
            place,
            path: Vec::new(),
            what: what.into(),
        }
    }

    /// Adds the name of the enclosing field to the path.
    pub(super) fn within(mut self, name: impl Into<String>) -> Self {
        self.path.push(name.into());
        self
    }

    /// Adds a second problem as a further line.
    pub(super) fn followed_by(mut self, other: &Self) -> Self {
        self.what = format!("{}\n{other}", self.what);
        self
    }

    pub(super) fn of_file(mut self, name: &str) -> Self {
        name.clone_into(&mut self.file);
        self
    }
}

impl Problem {
    /// Fills in a missing position from the field's path, using the deepest match. If no file is
    /// set and several match equally, the later one wins.
    pub(super) fn located(mut self, files: &[(String, Node)]) -> Self {
        if self.place != Place::default() {
            return self;
        }
        let path = || self.path.iter().rev().map(String::as_str);
        let files = files.iter();
        let files = files.filter(|(name, _)| self.file.is_empty() || self.file == *name);
        let found = files.map(|(name, top)| (top.reach(path()), name));
        if let Some(((_, place), name)) = found.max_by_key(|((depth, _), _)| *depth) {
            self.place = place;
            name.clone_into(&mut self.file);
        }
        self
    }
}

impl std::error::Error for Problem {}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.file.is_empty() {
            write!(f, "{}:", self.file)?;
            if self.place != Place::default() {
                write!(f, "{}:{}:", self.place.line, self.place.column)?;
            }
            f.write_str(" ")?;
        }
        if !self.path.is_empty() {
            let path: Vec<&str> = self.path.iter().rev().map(String::as_str).collect();
            write!(f, "{} ", path.join("."))?;
        }
        f.write_str(&self.what)
    }
}

/// Returns the closest word in `known`, if at most a third of the letters differ. Ignores case, and
/// treats `-` as `_`.
pub(super) fn nearest<'a>(word: &str, known: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let plain = |text: &str| text.to_ascii_lowercase().replace('-', "_");
    let word = plain(word);
    known
        .into_iter()
        .map(|known| (distance(&word, &plain(known)), known))
        .filter(|(distance, known)| distance * 3 <= word.len().max(known.len()))
        .min()
        .map(|(_, known)| known)
}

/// Returns the edit distance: insertions, deletions, substitutions and adjacent transpositions.
fn distance(one: &str, other: &str) -> usize {
    let (one, other) = (one.as_bytes(), other.as_bytes());
    let mut rows = vec![(0..=other.len()).collect::<Vec<usize>>()];
    for i in 1..=one.len() {
        let mut row = vec![i];
        for j in 1..=other.len() {
            let differs = usize::from(one[i - 1] != other[j - 1]);
            let mut least = (rows[i - 1][j] + 1)
                .min(row[j - 1] + 1)
                .min(rows[i - 1][j - 1] + differs);
            let swapped =
                i > 1 && j > 1 && one[i - 1] == other[j - 2] && one[i - 2] == other[j - 1];
            if swapped {
                least = least.min(rows[i - 2][j - 2] + 1);
            }
            row.push(least);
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
        assert_eq!(nearest("imgae", known), Some("image"));
        assert_eq!(nearest("network", known), Some("networks"));
        assert_eq!(nearest("healthCheck", known), Some("healthcheck"));
        assert_eq!(nearest("env-file", known), Some("env_file"));
        assert_eq!(nearest("frobnicate", known), None);
        assert_eq!(nearest("", known), None);
    }

    #[test]
    fn a_problem_shows_its_file_position_and_field() {
        let problem = Problem::new(Place { line: 3, column: 7 }, "must be a list")
            .within("ports")
            .within("web")
            .within("services")
            .of_file("a.yml");
        assert_eq!(
            problem.to_string(),
            "a.yml:3:7: services.web.ports must be a list"
        );
    }
}
