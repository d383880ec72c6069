//! `x-skep-replicate`, which has all that a project writes replicated. It becomes a label of each
//! service, and the leader does the rest.

use super::error::ComposeError;
use super::model::Stack;
use super::section::{DroppedKeys, Section};
use super::value::Pairs;
use super::yaml::node::Value;
use crate::model::replication::Options;

const REPLICATE_KEY: &str = "x-skep-replicate";

impl Stack {
    /// Returns the value of the services' label, if the stack asks for replication.
    #[doc(hidden)]
    pub fn replicate_label(&self) -> Result<Option<String>, ComposeError> {
        let Some(node) = self.extensions.get(REPLICATE_KEY) else {
            return Ok(None);
        };
        let within = |problem: ComposeError| problem.within(REPLICATE_KEY);
        if !matches!(node.value, Value::Map(_)) {
            return Ok(node.boolean().map_err(within)?.then(|| true.to_string()));
        }
        let Pairs(options) = Pairs::read(&node, &mut DroppedKeys::default()).map_err(within)?;
        Options::check(&options).map_err(|why| within(ComposeError::new(node.position, why)))?;
        let pairs: Vec<_> = options
            .iter()
            .map(|(key, value)| format!("{key}={value}"))
            .collect();
        Ok(Some(if pairs.is_empty() {
            true.to_string()
        } else {
            pairs.join(",")
        }))
    }
}
