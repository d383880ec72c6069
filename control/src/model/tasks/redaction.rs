//! Removes from a task's error what a reader of the swarm may not see.

use crate::model::{TaskSpec, TaskState, TaskStatus};

/// A shorter value is more likely a word of the message than a password.
const HIDDEN_BYTES_MIN: usize = 4;

/// Returns a task's error without the environment values and arguments that it may quote.
pub fn public_error(status: &TaskStatus, spec: &TaskSpec) -> String {
    if status.has_expansion_error() {
        return "expanding a template failed".to_owned();
    }
    match status.state {
        // The scheduler quotes neither.
        TaskState::Pending => status.err.clone(),
        _ => hide_values(&status.err, spec),
    }
}

/// Replaces the environment values and arguments of `spec` that occur in `text`.
pub fn hide_values(text: &str, spec: &TaskSpec) -> String {
    if text.is_empty() {
        return String::new();
    }
    let container = &spec.container_spec;
    let values = container.env.iter().filter_map(|it| it.split_once('='));
    // The program's name stays: without it, "not found" explains nothing.
    let mut arguments = container.command.iter().chain(&container.args);
    // A whole command line may have been given as the program.
    let rest = arguments
        .next()
        .and_then(|it| it.split_once(char::is_whitespace));
    let mut values: Vec<&str> = values
        .chain(rest)
        .map(|(_, value)| value)
        .chain(arguments.map(String::as_str))
        .filter(|value| value.len() >= HIDDEN_BYTES_MIN)
        .collect();
    // A value may contain a shorter one.
    values.sort_by_key(|value| std::cmp::Reverse(value.len()));
    values.into_iter().fold(text.to_owned(), |text, value| {
        let quoted = format!("{value:?}");
        let escaped = &quoted[1..quoted.len() - 1];
        text.replace(value, "***").replace(escaped, "***")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_loses_the_values_that_it_quotes() {
        let mut spec = TaskSpec::default();
        spec.container_spec.env = vec!["A=pass".into(), "B=pass\"word".into(), "C=1".into()];
        spec.container_spec.args = vec!["serve".into(), "--key=k3y".into()];
        assert_eq!(
            hide_values(r#"serve --key=k3y: bad "B=pass\"word", exit 1"#, &spec),
            r#"serve ***: bad "B=***", exit 1"#
        );
        spec.container_spec.args = vec!["serve --key=k3y".into()];
        assert_eq!(
            hide_values("serve --key=k3y: not found", &spec),
            "serve ***: not found"
        );
    }
}
