//! A project's environment: that of this process, and below it the variables of `.env`.
//!
//! Invariant: wherever Compose reads the project's environment, skep reads an [`Environment`], and not
//! only the variables of its process.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default)]
pub struct Environment {
    pub(crate) variables: BTreeMap<String, String>,
}

impl Environment {
    /// Returns true if a variable that switches a behaviour on is set to do so.
    pub fn is_on(&self, name: &str) -> bool {
        self.variables.get(name).is_some_and(|text| means_on(text))
    }

    /// Completes a bare `NAME` of the command line to `NAME=VALUE`. A name that is not set stays bare,
    /// and an argument that has a value stays as it is.
    pub fn complete(&self, argument: &str) -> Result<String, String> {
        let Some(value) = self.variables.get(argument) else {
            return Ok(argument.to_owned());
        };
        skep_compose::check_variable(argument, value)?;
        Ok(format!("{argument}={value}"))
    }
}

/// Returns true for the values with which Compose's variables switch a behaviour on.
pub fn means_on(text: &str) -> bool {
    matches!(&*text.trim().to_lowercase(), "1" | "t" | "true" | "y")
}
