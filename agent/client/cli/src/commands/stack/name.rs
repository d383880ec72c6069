//! A stack's name: its check, and the paths and queries of the API that it selects.

use crate::client::filters::Filters;
use crate::client::{Query, percent_encode};
use crate::output::exit::{CliResult, Exit};
use skep_control::compose::NAMESPACE_LABEL;

/// Stands for a stack's name where that is not known yet.
pub(crate) const ANY_NAME: &str = "STACK";

/// Returns the API path of a stack's resource.
pub(crate) fn stack_path(stack: &str, rest: &str) -> String {
    format!("/skep/v1/stacks/{}{rest}", percent_encode(stack))
}

/// Returns a query for all objects with the stack's label.
pub(super) fn stack_query(stack: &str) -> Query {
    let mut filters = Filters::default();
    filters.add("label", format!("{NAMESPACE_LABEL}={stack}"));
    Query::new().filters(&filters)
}

/// Rejects, with Docker's message, a stack name that is empty or contains whitespace or quotes.
pub(crate) fn check_name(stack: &str) -> CliResult {
    let is_empty = stack.trim().is_empty();
    match is_empty || stack.contains(|c: char| c.is_whitespace() || "\"'".contains(c)) {
        true => Err(Exit::failure(format!("invalid stack name: {stack:?}"))),
        false => Ok(()),
    }
}
