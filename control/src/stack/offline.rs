//! Checks a stack's specs without a swarm.

use super::*;
use crate::{request, template};

/// Checks all that the leader would refuse in any swarm.
///
/// # Errors
/// Names the first object that is invalid.
pub fn check<'a>(
    services: &[ServiceSpec],
    networks: &[NetworkSpec],
    files: impl IntoIterator<Item = (FileKind, &'a FileSpec)>,
) -> Result<(), String> {
    for spec in services {
        request::check_service(spec).map_err(|e| format!("service {}: {e}", spec.name))?;
    }
    for spec in networks {
        request::check_network(spec).map_err(|e| format!("network {}: {e}", spec.name))?;
    }
    for (kind, spec) in files {
        let checked = request::check_file(kind, spec);
        checked.map_err(|e| format!("{} {}: {e}", kind.noun(), spec.name))?;
    }
    Ok(())
}

/// Quotes the `{{` in environment values that are no valid templates, so that nodes of every version
/// pass them on as text. Returns a warning for each.
pub fn escape_templates(spec: &mut ServiceSpec) -> Vec<String> {
    let mut probe = ServiceSpec {
        name: spec.name.clone(),
        labels: spec.labels.clone(),
        ..ServiceSpec::default()
    };
    let mut warnings = Vec::new();
    for variable in &mut spec.task_template.container_spec.env {
        let Some((name, value)) = variable.split_once('=').filter(|it| it.1.contains("{{")) else {
            continue;
        };
        probe.task_template.container_spec.env = vec![variable.clone()];
        if template::check(&probe).is_err() {
            warnings.push(format!(
                "service {}: the value of {name} is not a valid template, so it is passed on as text",
                spec.name
            ));
            *variable = format!("{name}={}", skep_templates::golang::quote(value));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_is_no_template_reaches_the_container() {
        let task = template::TaskContext {
            slot: 2,
            ..template::TaskContext::default()
        };
        let texts = [
            "a/{{ .Station }}/up",
            "{{",
            "{{{x}}}",
            "{{{{ }}",
            "{{ a | b }} {{- c -}}",
        ];
        let texts = texts.map(|text| (text, text, 1)).into_iter();
        for (text, expected, warnings) in texts.chain([("{{.Task.Slot}}", "2", 0)]) {
            let mut spec = ServiceSpec::default();
            spec.task_template.container_spec.env = vec![format!("A={text}")];
            assert_eq!(escape_templates(&mut spec).len(), warnings, "{text}");
            let container = &mut spec.task_template.container_spec;
            task.fill(container).unwrap();
            assert_eq!(container.env, [format!("A={expected}")]);
        }
    }
}
