//! The syntax tree of a stack file, with a source position for every value.

use crate::error::{ComposeError, Position};
use skep_templates::json;

/// A value and its position in the file.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Node {
    pub(crate) position: Position,
    pub(crate) value: Value,
    pub(crate) merge: MergeMode,
}

/// How a value combines with the same field of an earlier file or an extended service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum MergeMode {
    /// Merges the earlier and the later file's values, by the usual rule for the field.
    #[default]
    Combine,
    /// `!override`: use only the new value.
    Override,
    /// `!reset`: discard both values.
    Reset,
}

/// The YAML value types that stack files need.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum Value {
    #[default]
    Null,
    Bool(bool),
    /// Wide enough for all signed and unsigned 64-bit integers.
    Int(i128),
    Float(f64),
    Text(String),
    List(Vec<Node>),
    Map(Vec<Entry>),
}

/// One entry of a mapping, in the file's order.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Entry {
    pub(crate) key: String,
    /// The position of the key.
    pub(crate) position: Position,
    pub(crate) node: Node,
}

impl From<Value> for Node {
    fn from(value: Value) -> Self {
        Self {
            value,
            ..Self::default()
        }
    }
}

impl Value {
    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Text(text.into())
    }

    /// Builds a mapping without source positions.
    pub(crate) fn map<K: Into<String>>(entries: impl IntoIterator<Item = (K, Self)>) -> Self {
        let entry = |(key, value): (K, Self)| Entry {
            key: key.into(),
            position: Position::default(),
            node: value.into(),
        };
        Self::Map(entries.into_iter().map(entry).collect())
    }

    pub(crate) fn from_json(value: &json::Value) -> Self {
        match value {
            json::Value::Null => Self::Null,
            json::Value::Bool(value) => Self::Bool(*value),
            json::Value::Int(value) => Self::Int((*value).into()),
            json::Value::Float(value) => Self::Float(*value),
            json::Value::String(text) => Self::text(text),
            json::Value::List(items) => Self::list(items.iter().map(Self::from_json)),
            json::Value::Map(entries) => Self::map(
                entries
                    .iter()
                    .map(|(key, value)| (key, Self::from_json(value))),
            ),
        }
    }

    pub(crate) fn to_json(&self) -> json::Value {
        match self {
            Self::Null => json::Value::Null,
            Self::Bool(value) => json::Value::Bool(*value),
            Self::Int(value) => {
                i64::try_from(*value).map_or(json::Value::Float(*value as f64), json::Value::Int)
            }
            Self::Float(value) => json::Value::Float(*value),
            Self::Text(text) => json::Value::String(text.clone()),
            Self::List(items) => {
                json::Value::List(items.iter().map(|item| item.value.to_json()).collect())
            }
            Self::Map(entries) => {
                let member = |entry: &Entry| (entry.key.clone(), entry.node.value.to_json());
                json::Value::Map(entries.iter().map(member).collect())
            }
        }
    }

    /// Builds a list without source positions.
    pub(crate) fn list(items: impl IntoIterator<Item = Self>) -> Self {
        Self::List(items.into_iter().map(Node::from).collect())
    }
}

impl Node {
    /// Follows a path of keys and indexes as far as it exists. Returns the depth and the position
    /// reached.
    pub(crate) fn locate<'a>(&self, path: impl Iterator<Item = &'a str>) -> (usize, Position) {
        let mut reached = (0, self);
        for key in path {
            let next = match &reached.1.value {
                Value::Map(entries) => entries.iter().find(|e| e.key == key).map(|e| &e.node),
                Value::List(items) => {
                    let by_number = key.parse().ok().and_then(|at: usize| items.get(at));
                    by_number.or_else(|| items.iter().find(|item| item.value == Value::text(key)))
                }
                _ => None,
            };
            let Some(next) = next else {
                break;
            };
            reached = (reached.0 + 1, next);
        }
        (reached.0, reached.1.position)
    }

    /// Rejects `!reset` and `!override` on a node where they would have no effect.
    pub(crate) fn reject_merge_tag(&self) -> Result<(), ComposeError> {
        match self.merge {
            MergeMode::Combine => Ok(()),
            MergeMode::Override | MergeMode::Reset => Err(self.error(
                "has the tag !reset or !override, which only a named entry or a whole field can \
                 have, but not extends and include: put it there, or leave it out",
            )),
        }
    }

    /// Returns an error at this node's position.
    pub(crate) fn error(&self, what: impl Into<String>) -> ComposeError {
        ComposeError::new(self.position, what)
    }

    /// Returns a type error, worded as in Docker.
    pub(crate) fn type_error(&self, what: &str) -> ComposeError {
        let found = match &self.value {
            Value::Null => return self.error(format!("must be {what}, but has no value")),
            Value::Text(text) => format!("{:?}", truncate(text)),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
            scalar => super::scalar::to_text(scalar).unwrap_or_default(),
        };
        self.error(format!("must be {what}, not {found}"))
    }

    /// Returns the entries of a mapping. Null counts as empty.
    pub(crate) fn entries(&self) -> Result<&[Entry], ComposeError> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            Value::Null => Ok(&[]),
            _ => Err(self.type_error("a mapping")),
        }
    }

    /// Returns the items of a list. Null counts as empty.
    pub(crate) fn items(&self) -> Result<&[Self], ComposeError> {
        match &self.value {
            Value::List(items) => Ok(items),
            Value::Null => Ok(&[]),
            _ => Err(self.type_error("a list")),
        }
    }

    /// Returns a string. Numbers are rejected, because `user: 0100` would become 64.
    pub(crate) fn text(&self) -> Result<&str, ComposeError> {
        match &self.value {
            Value::Text(text) => Ok(text),
            Value::Null | Value::List(_) | Value::Map(_) => Err(self.type_error("a string")),
            scalar => {
                let shown = super::scalar::to_text(scalar).unwrap_or_default();
                Err(self.error(format!("must be a string, not {shown}: put it in quotes")))
            }
        }
    }

    /// Returns a string, number or boolean as text, formatted as by Docker's client.
    pub(crate) fn scalar(&self) -> Result<String, ComposeError> {
        super::scalar::to_text(&self.value).ok_or_else(|| self.type_error("a string or a number"))
    }

    /// Returns an integer. Also accepts a string, which quoting or a variable produces.
    pub(crate) fn integer(&self) -> Result<i64, ComposeError> {
        let number = match &self.value {
            Value::Int(number) => i64::try_from(*number).ok(),
            Value::Float(number) if number.fract() == 0.0 && number.abs() < 1e15 => {
                Some(*number as i64)
            }
            Value::Text(text) => text.parse().ok(),
            _ => None,
        };
        number.ok_or_else(|| self.type_error("an integer"))
    }

    /// Returns a non-negative integer.
    pub(crate) fn count(&self) -> Result<u64, ComposeError> {
        u64::try_from(self.integer()?).map_err(|_| self.type_error("0 or more"))
    }

    /// Returns a finite number. Also accepts a string, which quoting or a variable produces.
    pub(crate) fn float(&self) -> Result<f64, ComposeError> {
        let number = match &self.value {
            Value::Int(number) => Some(*number as f64),
            Value::Float(number) => Some(*number),
            Value::Text(text) => text.parse().ok(),
            _ => None,
        };
        number
            .filter(|number| number.is_finite())
            .ok_or_else(|| self.type_error("a number"))
    }

    /// Returns a boolean. Also accepts the YAML 1.1 forms, such as `yes` and `off`.
    pub(crate) fn boolean(&self) -> Result<bool, ComposeError> {
        match &self.value {
            Value::Bool(value) => Ok(*value),
            Value::Text(text) => match text.to_ascii_lowercase().as_str() {
                "y" | "yes" | "true" | "on" => Ok(true),
                "n" | "no" | "false" | "off" => Ok(false),
                _ => Err(self.type_error("true or false")),
            },
            _ => Err(self.type_error("true or false")),
        }
    }
}

/// Truncates a long text for an error message.
fn truncate(text: &str) -> String {
    /// Enough to find it in the file.
    const CHARS_MAX: usize = 60;
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}
