//! A service's references to secrets and configs: a name, or the long syntax.

use super::error::ComposeError;
use super::section::{DroppedKeys, Section, merge_by_key, record};
use super::value::Scalar;
use super::yaml::node::{Node, Value};

record! {
    /// A secret or config that is mounted as a file in a task.
    pub struct Reference {
        /// The name under the stack's `secrets` or `configs`.
        source: String = "source",
        target: String = "target",
        uid: Scalar = "uid",
        gid: Scalar = "gid",
        mode: Option<Mode> = "mode",
    }
}

/// A file mode such as `0440`, quoted or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Mode(pub u32);

impl Section for Mode {
    fn read(node: &Node, _: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let mode = match &node.value {
            Value::Text(text) if text.starts_with('0') => u32::from_str_radix(text, 8).ok(),
            _ => u32::try_from(node.count()?).ok(),
        };
        mode.map(Self)
            .ok_or_else(|| node.type_error("a mode such as 0440"))
    }
    fn merge_from(&mut self, over: Self) {
        *self = over;
    }
    fn is_empty(&self) -> bool {
        false
    }
    fn print(&self) -> Value {
        Value::Int(self.0.into())
    }
}

/// All secret references, or all config references, of a service.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct References(pub Vec<Reference>);

impl Section for References {
    fn read(node: &Node, dropped: &mut DroppedKeys) -> Result<Self, ComposeError> {
        let reference = |(index, item): (usize, &Node)| {
            let reference = match &item.value {
                Value::Text(source) => Ok(Reference {
                    source: source.clone(),
                    ..Reference::default()
                }),
                _ => Reference::read(item, dropped),
            };
            reference.map_err(|error| error.within(index.to_string()))
        };
        let items = node.items()?.iter().enumerate();
        items.map(reference).collect::<Result<_, _>>().map(Self)
    }

    /// A later file's reference replaces the one with the same source.
    fn merge_from(&mut self, over: Self) {
        merge_by_key(&mut self.0, over.0, |reference| reference.source.clone());
    }
    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
    fn print(&self) -> Value {
        self.0.print()
    }
}
