//! Expands Go templates such as `{{.Task.Slot}}` in a service's hostname, environment and mounts,
//! and in templated secrets and configs.
//!
//! Request validation checks templates, and the task's node expands them. [`skep_templates::golang`]
//! implements the language. This module supplies the data and functions.

use skep_model::*;
use skep_templates::golang::{Context, Missing, Template, check_arity};
use skep_templates::json::Value;
use std::collections::BTreeMap;

/// Returns swarmkit's message for a template in `what` that could not be expanded.
pub fn expansion_error(what: &str, cause: &str) -> String {
    format!("{EXPANSION_ERROR_PREFIX}{what} failed: {cause}")
}

/// The data available to a template.
#[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct TaskContext {
    pub service: ServiceId,
    pub service_name: String,
    pub service_labels: Labels,
    pub node: NodeId,
    pub hostname: String,
    pub platform: Platform,
    pub task: TaskId,
    pub task_name: String,
    /// 0 for a global service, whose slot is its node.
    pub slot: u64,
}

/// The available fields, listed in the error for an unknown one.
const FIELDS: &str = ".Service.ID, .Service.Name, .Service.Labels, .Node.ID, .Node.Hostname, \
    .Node.Platform.Architecture, .Node.Platform.OS, .Task.ID, .Task.Name, .Task.Slot";

/// The functions that swarmkit offers in every template.
const FUNCTIONS: &[&str] = &["join"];
/// The functions available in templated secrets and configs.
const FILE_FUNCTIONS: &[&str] = &["join", "env", "secret", "config"];

/// What the templates of one spec, or one file, may compute together, in bytes.
const WORK_BYTES_MAX: usize = 8 << 20;
/// By how much templates may enlarge a spec beyond its labels, in bytes. A node
/// keeps the result for each task.
const GROWTH_BYTES_MAX: usize = 64 << 10;
/// Maximum size of one template in a spec, in bytes: the kernel's limit for an environment
/// variable.
const SOURCE_BYTES_MAX: usize = 128 << 10;

/// Checks that the templates of a spec can be expanded.
///
/// # Errors
/// Returns the failing field and the cause, in swarmkit's wording.
pub(crate) fn check(spec: &ServiceSpec) -> Result<(), String> {
    // Use ids of the real length, because a template may slice them.
    let id = "0".repeat(ID_LEN);
    let context = TaskContext {
        service: id.as_str().into(),
        service_name: spec.name.clone(),
        service_labels: spec.labels.clone(),
        node: id.as_str().into(),
        hostname: "node".into(),
        task: id.as_str().into(),
        task_name: format!("{}.1.{id}", spec.name),
        slot: 1,
        ..TaskContext::default()
    };
    context.fill(&mut spec.task_template.container_spec.clone())
}

/// Returns whether two specs have the same templates and give them the same data.
pub(crate) fn has_same_templates(one: &ServiceSpec, other: &ServiceSpec) -> bool {
    let a = &one.task_template.container_spec;
    let b = &other.task_template.container_spec;
    one.labels == other.labels
        && (&a.env, &a.mounts, &a.hostname) == (&b.env, &b.mounts, &b.hostname)
}

/// The additional data available to a templated secret or config.
#[derive(Clone, Debug, Default)]
pub struct FileContext {
    /// The task's environment, as `NAME=value`.
    pub env: Vec<String>,
    /// The task's files by kind and target. Files that are not text are omitted.
    pub files: BTreeMap<(FileKind, String), String>,
}

impl FileContext {
    /// Evaluates `env`, `secret` or `config`. Returns `None` for any other function.
    fn call(&self, function: &str, argument: &str) -> Option<Result<String, String>> {
        let kind = match function {
            "env" => {
                let mut all = self.env.iter().filter_map(|it| it.split_once('='));
                let found = all.find(|(name, _)| *name == argument);
                return Some(Ok(
                    found.map_or_else(String::new, |(_, value)| value.to_owned())
                ));
            }
            "secret" => FileKind::Secret,
            "config" => FileKind::Config,
            _ => return None,
        };
        let found = self.files.get(&(kind, argument.to_owned())).cloned();
        Some(found.ok_or_else(|| format!("{function} target {argument} not found")))
    }
}

impl TaskContext {
    /// Expands the content of a templated secret or config.
    ///
    /// # Errors
    /// Returns the cause, in swarmkit's wording.
    pub fn fill_file(&self, text: &str, file_context: &FileContext) -> Result<String, String> {
        Expander::new(self, Some(file_context)).expand(text)
    }

    /// Expands every template of a spec in place.
    ///
    /// # Errors
    /// Returns the failing field and the cause, in swarmkit's wording. The spec is then partly
    /// expanded.
    pub fn fill(&self, spec: &mut ContainerSpec) -> Result<(), String> {
        let within = |field: &'static str| move |e: String| expansion_error(field, &e);
        let mut expander = Expander::new(self, None);
        for variable in &mut spec.env {
            expander.expand_env(variable).map_err(within("env"))?;
        }
        for mount in &mut spec.mounts {
            expander.expand_mount(mount).map_err(within("mounts"))?;
        }
        let hostname = &mut spec.hostname;
        expander
            .expand_in_place(hostname)
            .map_err(within("hostname"))
    }

    /// Builds the template data, with swarmkit's field names.
    pub(crate) fn data(&self, labels: &Value) -> Value {
        let slot = match self.slot {
            0 => self.node.to_string(),
            slot => slot.to_string(),
        };
        let mut data = Value::default();
        for (field, name, value) in [
            ("Service", "ID", self.service.to_string()),
            ("Service", "Name", self.service_name.clone()),
            ("Node", "ID", self.node.to_string()),
            ("Node", "Hostname", self.hostname.clone()),
            (
                "Node.Platform",
                "Architecture",
                self.platform.architecture.clone(),
            ),
            ("Node.Platform", "OS", self.platform.os.clone()),
            ("Task", "ID", self.task.to_string()),
            ("Task", "Name", self.task_name.clone()),
            ("Task", "Slot", slot),
        ] {
            data.at_mut(field).set(name, value);
        }
        data.at_mut("Service").set("Labels", labels.clone());
        data
    }
}

/// Expands the templates of one spec or file, within one budget.
struct Expander<'a> {
    data: Value,
    functions: TemplateFunctions<'a>,
    /// What is left of [`WORK_BYTES_MAX`].
    work_left: usize,
    /// What is left of [`GROWTH_BYTES_MAX`] and the size of the labels.
    growth_left: usize,
}

impl<'a> Expander<'a> {
    fn new(context: &TaskContext, file_context: Option<&'a FileContext>) -> Self {
        let labels = context.service_labels.iter();
        let label_bytes: usize = labels
            .clone()
            .map(|(name, value)| name.len() + value.len())
            .sum();
        let labels = labels.map(|(name, value)| (name.clone(), value.as_str().into()));
        let labels = Value::Map(labels.collect());
        Self {
            data: context.data(&labels),
            functions: TemplateFunctions {
                labels,
                file_context,
            },
            work_left: WORK_BYTES_MAX,
            growth_left: GROWTH_BYTES_MAX + label_bytes,
        }
    }

    /// Expands the value of an environment variable. Its name is never a template.
    fn expand_env(&mut self, variable: &mut String) -> Result<(), String> {
        if let Some((name, value)) = variable.split_once('=').filter(|it| it.1.contains("{{")) {
            let mut value = value.to_owned();
            self.expand_in_place(&mut value)?;
            *variable = format!("{name}={value}");
        }
        Ok(())
    }

    fn expand_mount(&mut self, mount: &mut Mount) -> Result<(), String> {
        self.expand_in_place(&mut mount.source)?;
        self.expand_in_place(&mut mount.target)?;
        let Some(options) = &mut mount.volume_options else {
            return Ok(());
        };
        let driver = options.driver_config.iter_mut();
        let texts = driver.flat_map(|driver| driver.options.values_mut());
        for text in options.labels.values_mut().chain(texts) {
            self.expand_in_place(text)?;
        }
        Ok(())
    }

    fn expand_in_place(&mut self, text: &mut String) -> Result<(), String> {
        if !text.contains("{{") {
            return Ok(());
        }
        let too_large = |name: &str, bytes: usize| {
            format!(
                "the limit \"{name}\" is {} KiB: put large values into a config",
                bytes >> 10
            )
        };
        if text.len() > SOURCE_BYTES_MAX {
            return Err(too_large("template in a spec", SOURCE_BYTES_MAX));
        }
        let expanded = self.expand(text).map_err(|e| format!("{e} in {text:?}"))?;
        let left = self
            .growth_left
            .checked_sub(expanded.len().saturating_sub(text.len()));
        self.growth_left =
            left.ok_or_else(|| too_large("template output of a spec", GROWTH_BYTES_MAX))?;
        *text = expanded;
        Ok(())
    }

    /// The error does not quote the text, which may be a secret.
    fn expand(&mut self, text: &str) -> Result<String, String> {
        let functions = match self.functions.file_context {
            Some(_) => FILE_FUNCTIONS,
            None => FUNCTIONS,
        };
        let template = Template::parse(text, functions)?;
        let expanded = template.execute_within(&self.data, &self.functions, &mut self.work_left);
        expanded.map_err(|fault| fault.what)
    }
}

/// Supplies the task-specific lookups and functions to the template engine.
struct TemplateFunctions<'a> {
    labels: Value,
    file_context: Option<&'a FileContext>,
}

impl Context for TemplateFunctions<'_> {
    fn absent(&self, missing: &Missing<'_>) -> Result<Value, String> {
        let path = &missing.path;
        // A label name may contain dots, and the part before a dot may be another label.
        if let Some(label) = path.strip_prefix(".Service.Labels.") {
            return Ok(self.labels.get(label).cloned().unwrap_or_default());
        }
        if *missing.of == self.labels {
            return Ok(Value::Null);
        }
        Err(format!("no field {path:?} (available fields: {FIELDS})"))
    }

    fn call(&self, name: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
        if name == "join" {
            let mut strings = arguments.iter().map(Value::str);
            let separator = strings.next().unwrap_or_default();
            let strings: Vec<&str> = strings.collect();
            return Some(Ok(strings.join(separator).into()));
        }
        let file_context = self
            .file_context
            .filter(|_| FILE_FUNCTIONS.contains(&name))?;
        if let Err(error) = check_arity(name, 1, arguments) {
            return Some(Err(error));
        }
        let result = file_context.call(name, arguments[0].str())?;
        Some(result.map(Value::from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task_context() -> TaskContext {
        TaskContext {
            service: "s1".into(),
            service_name: "web".into(),
            service_labels: [("tier".to_owned(), "front end".to_owned())].into(),
            node: "n1".into(),
            hostname: "board".into(),
            platform: Platform {
                architecture: "aarch64".into(),
                os: "linux".into(),
            },
            task: "t1".into(),
            task_name: "web.2.t1".into(),
            slot: 2,
        }
    }

    fn expand(context: &TaskContext, text: &str) -> Result<String, String> {
        Expander::new(context, None).expand(text)
    }

    fn service_with(container: &ContainerSpec) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.task_template.container_spec = container.clone();
        spec
    }

    #[test]
    fn an_expensive_template_is_rejected_with_the_name_of_the_limit() {
        let doubling =
            r#"{{$a := "0123456789"}}"#.to_owned() + &r#"{{$a = printf "%s%s" $a $a}}"#.repeat(40);
        let looping = "{{range 1000}}".repeat(4) + &"{{end}}".repeat(4);
        let wide = r#"{{printf "%50000d" 1}}"#.to_owned();
        for (values, limit) in [
            (vec![doubling], "template work"),
            (vec![looping], "template work"),
            (vec![wide; 100], "template output of a spec"),
            (vec!["{{1}}".repeat(40_000)], "template in a spec"),
        ] {
            let container = ContainerSpec {
                env: values.iter().map(|value| format!("A={value}")).collect(),
                ..ContainerSpec::default()
            };
            let error = check(&service_with(&container)).expect_err(limit);
            assert!(
                error.contains(&format!("limit \"{limit}\"")),
                "{error:.300}"
            );
        }
    }

    #[test]
    fn expands_every_field() {
        for (template, value) in [
            ("plain }} text", "plain }} text"),
            ("{{.Service.ID}}/{{ .Service.Name }}", "s1/web"),
            ("{{.Service.Labels}}", "map[tier:front end]"),
            ("{{.Service.Labels.tier}}", "front end"),
            ("{{.Service.Labels.other}}", "<no value>"),
            ("{{index .Service.Labels \"tier\"}}", "front end"),
            ("{{index .Service.Labels `other`}}.", "."),
            ("{{.Node.ID}}@{{.Node.Hostname}}", "n1@board"),
            (
                "{{.Node.Platform.Architecture}}-{{.Node.Platform.OS}}",
                "aarch64-linux",
            ),
            (
                "{{.Task.ID}} {{.Task.Name}} {{.Task.Slot}}",
                "t1 web.2.t1 2",
            ),
            ("a {{- .Task.Slot -}} b", "a2b"),
            ("{{\"{{\"}}x{{`}}`}}{{/* no }} word */}}", "{{x}}"),
            (r#"{{"a\"\\\n"}}"#, "a\"\\\n"),
            (
                "{{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}",
                "tier=front end,",
            ),
            (
                r#"{{if eq .Task.Slot "1"}}first{{else}}{{.Task.Slot | printf "no %s"}}{{end}}"#,
                "no 2",
            ),
            (r#"{{join "/" .Node.ID .Task.ID}}"#, "n1/t1"),
        ] {
            assert_eq!(expand(&task_context(), template).as_deref(), Ok(value));
        }
        let global = TaskContext {
            slot: 0,
            ..task_context()
        };
        assert_eq!(expand(&global, "{{.Task.Slot}}").as_deref(), Ok("n1"));
    }

    #[test]
    fn dotted_labels_are_looked_up_by_their_full_name() {
        let labels = [("com", "a"), ("com.example", "b")];
        let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let context = TaskContext {
            service_labels: labels.into(),
            ..task_context()
        };
        for (label, value) in [
            ("com", "a"),
            ("com.example", "b"),
            ("com.other", "<no value>"),
            ("COM", "<no value>"),
        ] {
            let template = format!("{{{{.Service.Labels.{label}}}}}");
            assert_eq!(expand(&context, &template).as_deref(), Ok(value));
        }
        let result = expand(&context, "{{.Service.Labels.my-key}}");
        let message = result.expect_err("Go refuses it, too");
        assert!(message.contains("bad character U+002D '-'"), "{message}");
        assert!(message.contains("{{index MAP \"KEY\"}}"), "{message}");
    }

    #[test]
    fn what_cannot_be_filled_in_says_why() {
        for (template, message) in [
            ("{{.Task.Slot", "unclosed action"),
            ("{{.Task.Slot}", "unexpected '}' in command"),
            ("{{", "unclosed action"),
            ("{{\"a}}", "unterminated quoted string"),
            ("{{`a}}", "unterminated raw quoted string"),
            ("{{/* a }}", "unclosed comment"),
            (
                "{{.Task.Name.First}}",
                "no field \".Task.Name.First\" (available fields: .Service.ID",
            ),
            ("{{.task.Slot}}", "no field \".task.Slot\""),
            ("{{range .Service.Labels}}", "unexpected EOF"),
            ("{{}}", "missing value for command"),
            ("{{json .Task}}", "function \"json\" not defined"),
        ] {
            let error = expand(&task_context(), template).expect_err(template);
            assert!(error.contains(message), "{template}: {error}");
        }
    }

    #[test]
    fn a_file_template_can_read_variables_and_other_files() {
        let key = |kind, target: &str| (kind, target.to_owned());
        let file_context = FileContext {
            env: vec!["A=1=2".into(), "B".into()],
            files: [
                (key(FileKind::Secret, "pass"), "s3".to_owned()),
                (key(FileKind::Config, "/etc/x"), "c4".to_owned()),
            ]
            .into(),
        };
        let fill = |text: &str| task_context().fill_file(text, &file_context);
        let text = r#"{{env "A"}}{{env "C"}} {{secret "pass"}}@{{.Node.ID}} {{config "/etc/x"}}"#;
        assert_eq!(fill(text).as_deref(), Ok("1=2 s3@n1 c4"));
        let text =
            r#"{{with env "A"}}a={{.}}{{end}}{{if env "C"}}c{{end}} {{secret "pass" | len}}"#;
        assert_eq!(fill(text).as_deref(), Ok("a=1=2 2"));
        let missing = fill(r#"hidden {{secret "/etc/x"}}"#);
        assert_eq!(missing, Err("secret target /etc/x not found".into()));
        let error = fill("hidden {{.Nobody}}").expect_err("no such field");
        assert!(!error.contains("hidden"), "{error}");
        let alone = expand(&task_context(), r#"{{secret "pass"}}"#);
        assert!(alone.is_err(), "only file templates can read files");
    }

    #[test]
    fn only_hostname_environment_and_mounts_are_expanded() {
        let mut spec = ContainerSpec {
            hostname: "{{.Service.Name}}-{{.Task.Slot}}".into(),
            env: vec!["{{A}}={{.Node.Hostname}}".into(), "{{B}}".into()],
            args: vec!["{{.Task.Slot}}".into()],
            mounts: vec![Mount {
                source: "data-{{.Task.Slot}}".into(),
                target: "/{{.Service.Name}}".into(),
                volume_options: Some(VolumeOptions {
                    labels: [("of".to_owned(), "{{.Task.Name}}".to_owned())].into(),
                    ..VolumeOptions::default()
                }),
                ..Mount::default()
            }],
            ..ContainerSpec::default()
        };
        assert_eq!(check(&service_with(&spec)), Ok(()));
        assert_eq!(task_context().fill(&mut spec), Ok(()));
        assert_eq!(spec.hostname, "web-2");
        assert_eq!(spec.env, ["{{A}}=board", "{{B}}"]);
        assert_eq!(spec.args, ["{{.Task.Slot}}"]);
        let mount = &spec.mounts[0];
        assert_eq!((&*mount.source, &*mount.target), ("data-2", "/web"));
        let labels = mount.volume_options.as_ref().map(|it| &it.labels["of"]);
        assert_eq!(labels.map(String::as_str), Some("web.2.t1"));
        spec.env = vec!["A={{slice .Task.ID 0 8}}".into()];
        assert_eq!(check(&service_with(&spec)), Ok(()));
        spec.env = vec!["A={{.Nobody}}".into()];
        let message = check(&service_with(&spec)).expect_err("no such field");
        assert!(
            message.starts_with("expanding env failed: no field"),
            "{message}"
        );
    }
}
