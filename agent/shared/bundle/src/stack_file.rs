//! Writes and reads the self-contained stack file in a bundle.
//!
//! Invariant: a file is written only if reading it gives the specs and bytes that `stack deploy`
//! makes of the original.

use crate::passphrase::Secrets;
use crate::specs::file_body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_compose::{
    BundleSettings, FILE_BYTES_MAX, File, Loaded, NewFile, Specs, Stack, Surroundings, VariableUses,
};
use skep_model::FileKind;
use skep_types::stack::SealedSecrets;
use skep_units::Version;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Stands for a stack's name where that is not known yet.
pub const ANY_NAME: &str = "STACK";
/// Label on a config whose binary content is stored as base64.
const BASE64_LABEL: &str = "skep.bundle.base64";
/// Begins the comment that has the variables which the project has read, as JSON in base64.
const USES_COMMENT: &str = "# Variables: ";

pub struct StackFile {
    loaded: Loaded,
    pub settings: BundleSettings,
}

fn as_text(stack: &[u8]) -> Result<&str, String> {
    str::from_utf8(stack)
        .map_err(|_| "the bundle's stack is not UTF-8: create the bundle again".to_owned())
}

impl StackFile {
    /// Refuses a stack that leaves variables to each site.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let open = skep_compose::open_variables(as_text(text)?);
        if !open.is_empty() {
            return Err(format!(
                "the bundle leaves {} to each site: give it to \"skep sites release\", or create it \
                 without x-skep-site",
                Vec::from_iter(open).join(", ")
            ));
        }
        Self::parse_open(text)
    }

    /// Returns the stack with one site's values.
    pub fn for_site(text: &[u8], values: &BTreeMap<String, String>) -> Result<Self, String> {
        let filled = skep_compose::fill_site_values(as_text(text)?, values)?;
        Self::parse_open(filled.as_bytes())
    }

    /// Keeps the placeholders of open variables, so the result is not for deploying.
    pub fn parse_open(text: &[u8]) -> Result<Self, String> {
        if crate::os::is_document(text) {
            return Err(
                "the bundle has an OS release, and no stack: give it to \"skep os apply\""
                    .to_owned(),
            );
        }
        let file = File {
            name: "the bundle's stack".to_owned(),
            text: skep_compose::read_printed(as_text(text)?.to_owned()),
            ..File::default()
        };
        // The stack was resolved at creation, so the local environment must not affect it.
        let context = Surroundings {
            folder: "/".to_owned(),
            environment: BTreeMap::new(),
            interpolates: false,
        };
        let mut loaded = skep_compose::read(&[file], context)
            .and_then(|draft| draft.finish(&BTreeMap::new()))
            .map_err(|problem| problem.to_string())?;
        match Version::parse(&loaded.stack.needs_version.0) {
            None => loaded.stack.drop_keys_beyond_floor(),
            Some(needed) if Some(needed) > Version::parse(env!("CARGO_PKG_VERSION")) => {
                return Err(format!(
                    "the bundle needs skep {needed} or later: upgrade skep"
                ));
            }
            Some(_) => {}
        }
        for (name, content) in loaded.stack.secrets.iter().chain(&loaded.stack.configs) {
            // A bundle must not read files or variables from the deploying machine. An empty `file`
            // resolves to the base directory, `/`.
            let names_file = !["", "/"].contains(&content.file.as_str());
            if names_file || !content.environment.name.is_empty() {
                return Err(format!(
                    "the bundle's stack reads {name} from this machine: create the bundle \
                 with \"bundle create\""
                ));
            }
        }
        let settings = loaded.stack.bundle_settings();
        let settings = settings.map_err(|problem| format!("the bundle's settings: {problem}"))?;
        Ok(Self { loaded, settings })
    }

    /// Returns whether the stack needs networks, secrets or configs that it does not create.
    pub fn has_external_objects(&self) -> bool {
        let stack = &self.loaded.stack;
        let mut files = stack.secrets.values().chain(stack.configs.values());
        files.any(|file| file.external.is_external)
            || stack
                .networks
                .values()
                .any(|network| network.external.is_external)
    }

    /// Takes the secrets out of `specs`, because they have no content yet.
    pub fn take_secrets(&self, specs: &mut Specs) -> Vec<BundledSecret> {
        // The specs have the same order.
        let declared = self.loaded.stack.secrets.iter();
        let declared = declared.filter(|(_, secret)| !secret.external.is_external);
        let files = specs
            .files
            .extract_if(.., |file| file.kind == FileKind::Secret);
        let secrets = declared.zip(files).map(|((key, _), file)| BundledSecret {
            key: key.clone(),
            file,
        });
        secrets.collect()
    }

    /// Returns the stack's name: the recorded one, the `requested` one, or that of the bundle's file.
    pub fn name(&self, path: &Path, requested: Option<&String>) -> Result<String, String> {
        match (self.settings.stack.as_ref(), requested) {
            (Some(recorded), Some(other)) if recorded != other => Err(format!(
                "the bundle was made for the stack {recorded}, not for {other}: deploy it under that \
                 name, or create one with --stack {other}"
            )),
            (Some(name), _) | (_, Some(name)) => check_name(name).map(|()| name.clone()),
            (None, None) => name_of_file(path),
        }
    }

    /// Configs have their content, and secrets have none.
    pub fn specs(&self, name: &str) -> Result<Specs, String> {
        let mut specs = self
            .loaded
            .specs(name)
            .map_err(|problem| problem.to_string())?;
        for file in specs
            .files
            .iter_mut()
            .filter(|file| file.kind == FileKind::Config)
        {
            file.path = None;
            let spec = &mut file.spec;
            if spec.labels.remove(BASE64_LABEL).is_some() {
                let bytes = STANDARD.decode(&spec.data);
                spec.data = bytes.map_err(|e| format!("config {}: {e}", spec.name))?;
            }
        }
        Ok(specs)
    }
}

/// A secret that a bundle's stack declares.
pub struct BundledSecret {
    /// Its key in the stack file, and among the encrypted secrets.
    pub key: String,
    pub file: NewFile,
}

impl BundledSecret {
    /// Returns the secrets for a leader that has the passphrase.
    pub fn sealed(secrets: &[Self], encrypted: &[u8]) -> SealedSecrets {
        let specs = secrets.iter();
        let specs = specs.map(|secret| (secret.key.clone(), file_body(&secret.file)));
        SealedSecrets {
            encrypted: String::from_utf8_lossy(encrypted).into_owned(),
            specs: specs.collect(),
        }
    }

    /// Puts back into `specs` the secrets that are `given` in base64, and returns the others.
    pub fn fill_given(
        specs: &mut Specs,
        mut secrets: Vec<Self>,
        given: &BTreeMap<String, String>,
    ) -> Result<Vec<Self>, String> {
        let mut contents = Secrets::new();
        for (key, text) in given {
            let content = STANDARD.decode(text);
            let content = content.map_err(|error| format!("secret {key}: {error}"))?;
            contents.insert(key.clone(), content);
        }
        let filled = secrets.extract_if(.., |secret| given.contains_key(&secret.key));
        Self::fill(specs, filled.collect(), contents, &BTreeSet::new())?;
        Ok(secrets)
    }

    /// Puts back into `specs` the secrets that have `contents`. The swarm keeps its own of the
    /// others, unless their key is among the `missing`.
    pub fn fill(
        specs: &mut Specs,
        secrets: Vec<Self>,
        mut contents: Secrets,
        missing: &BTreeSet<String>,
    ) -> Result<(), String> {
        for Self { key, mut file } in secrets.into_iter().rev() {
            if let Some(content) = contents.remove(&key) {
                file.spec.data = content;
                file.path = None;
                specs.files.insert(0, file);
            } else if missing.contains(&key) {
                return Err(format!(
                    "secret {0} is neither in the bundle nor in the swarm: make it \
                     (\"secret create {0} FILE\"), or recreate the bundle with --with-secrets",
                    file.spec.name
                ));
            }
        }
        Ok(())
    }
}

/// Rejects, with Docker's message, a stack name that is empty or contains whitespace or quotes.
pub fn check_name(stack: &str) -> Result<(), String> {
    let is_empty = stack.trim().is_empty();
    if is_empty || stack.contains(|c: char| c.is_whitespace() || "\"'".contains(c)) {
        Err(format!("invalid stack name: {stack:?}"))
    } else {
        Ok(())
    }
}

/// Returns the file's name up to its first dot.
pub fn name_of_file(path: &Path) -> Result<String, String> {
    let file_name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = file_name.split('.').next().unwrap_or_default();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain) {
        Ok(name.to_owned())
    } else {
        Err(format!(
            "{name:?} cannot name a stack: rename the file, using letters, digits, - and _, or \
             create the bundle with --stack"
        ))
    }
}

/// Prints the stack with the files that it names, except its secrets. `specs` have the content of its configs.
pub fn print(stack: &Stack, settings: &BundleSettings, specs: &Specs) -> Result<String, String> {
    let mut stack = stack.clone();
    for service in stack.services.values_mut() {
        // No node builds, and the arguments of a build may hold a token.
        service.build = skep_compose::Build::default();
        // Their entries are already merged into the service.
        service.env_file.0.clear();
        service.label_file.0.clear();
        // A label has those that take effect. The printed list would lose their conditions.
        service.depends_on.0.clear();
        for option in &mut service.security_opt {
            option.take_in_file();
        }
    }
    let contents = stack.secrets.values_mut().chain(stack.configs.values_mut());
    for (content, file) in contents
        .filter(|content| !content.external.is_external)
        .zip(&specs.files)
    {
        match file.kind {
            FileKind::Config => inline_config(content, file.spec.data.clone()),
            FileKind::Secret => content.content.clear(),
        }
        content.file.clear();
        content.environment = skep_compose::Variable::default();
    }
    let text = stack.to_bundle_yaml(settings);
    if text.len() > FILE_BYTES_MAX {
        return Err(format!(
            "with its configs the stack has {} bytes, at most {FILE_BYTES_MAX} fit: keep large \
             files in an image",
            text.len()
        ));
    }
    let name = settings.stack.as_deref().unwrap_or(ANY_NAME);
    match difference(specs, &StackFile::parse_open(text.as_bytes())?.specs(name)?) {
        None => Ok(text),
        Some(object) => Err(format!(
            "a bundle would change {object}: use \"stack deploy\", and report this as a bug in skep"
        )),
    }
}

/// Returns the text with a record of its project's variables, if it has any and there is room.
pub fn with_uses(text: String, uses: &VariableUses) -> String {
    let record = STANDARD.encode(serde_json::to_vec(uses).unwrap_or_default());
    let recorded = format!("{USES_COMMENT}{record}\n{text}");
    if uses.iter().next().is_none() || recorded.len() > FILE_BYTES_MAX {
        text
    } else {
        recorded
    }
}

/// Reads what [`with_uses`] has recorded.
pub fn recorded_uses(text: &[u8]) -> Option<VariableUses> {
    let rest = text.strip_prefix(USES_COMMENT.as_bytes())?;
    let record = rest.split(|byte| *byte == b'\n').next()?;
    serde_json::from_slice(&STANDARD.decode(record).ok()?).ok()
}

/// Inlines a config's content into the stack file. Binary content is base64-encoded.
fn inline_config(config: &mut skep_compose::Content, bytes: Vec<u8>) {
    config.content = String::from_utf8(bytes).unwrap_or_else(|binary| {
        config.labels.0.insert(BASE64_LABEL.into(), "true".into());
        STANDARD.encode(binary.into_bytes())
    });
}

/// Names what differs between two stacks, apart from the content of secrets.
fn difference(one: &Specs, other: &Specs) -> Option<String> {
    let mut services = one.services.iter().zip(&other.services);
    if let Some((spec, _)) = services.find(|(a, b)| a != b) {
        return Some(format!("service {}", spec.name));
    }
    let [one, other] = [one.clone(), other.clone()].map(|mut specs| {
        for file in specs
            .files
            .iter_mut()
            .filter(|file| file.kind == FileKind::Secret)
        {
            file.spec.data = Vec::new();
            file.path = None;
        }
        specs
    });
    (one != other).then(|| "the stack's networks, secrets or configs".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_is_named_by_its_file_up_to_the_first_dot() {
        let stack_name = |path| name_of_file(Path::new(path)).ok();
        assert_eq!(stack_name("../out.d/shop.v2.skep"), Some("shop".into()));
        assert_eq!(stack_name("my_shop-2"), Some("my_shop-2".into()));
        for bad in [".skep", "a b.skep", "-a.skep", "a:b.skep", "dir/.."] {
            assert!(stack_name(bad).is_none(), "{bad}");
        }
    }

    /// Bundles a stack whose configs all have `content`, and compares what a board would deploy.
    fn assert_round_trip(text: &str, folder: &Path, content: &[u8]) {
        let variables = [
            ("NAME", "alice"),
            ("EMPTY", ""),
            ("PORT", "80"),
            ("TRUTH", "true"),
            ("GIVEN", "a"),
        ];
        let context = Surroundings {
            folder: folder.display().to_string(),
            environment: variables
                .map(|(name, value)| (name.into(), value.into()))
                .into(),
            interpolates: true,
        };
        let file = File {
            text: text.to_owned(),
            ..File::default()
        };
        let draft = skep_compose::read(&[file], context).unwrap();
        let read = |path: String| {
            (
                path.clone(),
                std::fs::read_to_string(path).map_err(|e| e.to_string()),
            )
        };
        let files = draft.named_files().map(read).collect();
        let loaded = draft.finish(&files).unwrap();
        let mut specs = loaded.specs("shop").unwrap();
        for file in &mut specs.files {
            file.spec.data = content.to_vec();
            file.path = None;
        }
        let settings = BundleSettings {
            stack: Some("shop".into()),
            prune: true,
            ..BundleSettings::default()
        };
        let printed = print(&loaded.stack, &settings, &specs);
        let printed = printed.unwrap_or_else(|e| panic!("{}\n{text}\n{content:?}", e));
        let bundled = StackFile::parse(printed.as_bytes()).unwrap();
        assert_eq!(bundled.settings, settings);
        let bundled = bundled.specs("shop").unwrap();
        assert_eq!(
            (bundled.services, bundled.networks),
            (specs.services, specs.networks)
        );
        for file in bundled.files {
            assert_eq!(file.spec.data == content, file.kind == FileKind::Config);
        }
    }

    #[test]
    fn every_stack_file_of_the_tests_keeps_its_specs() {
        // One has drivers, and the others are only parts of a stack.
        const UNDEPLOYABLE: [&str; 4] = ["plugins.yml", "https.yml", "base.yml", "over.yml"];
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let examples = std::fs::read_dir(root.join("docs/examples")).unwrap();
        let examples = examples
            .map(|it| it.unwrap().path())
            .filter(|it| it.is_dir() && !it.ends_with("prometheus"));
        let dirs =
            ["tests/clients/stacks", "tests/cluster/stacks", "cross"].map(|it| root.join(it));
        let mut count = 0;
        for dir in examples.chain(dirs) {
            for path in std::fs::read_dir(&dir)
                .unwrap()
                .map(|it| it.unwrap().path())
            {
                let is_stack = path.extension().is_some_and(|it| it == "yml");
                if is_stack && !UNDEPLOYABLE.iter().any(|it| path.ends_with(it)) {
                    assert_round_trip(&std::fs::read_to_string(path).unwrap(), &dir, b"x");
                    count += 1;
                }
            }
        }
        assert!(count >= 14, "{count}");
    }

    #[test]
    fn keeps_what_dockers_printed_form_loses() {
        for keys in [
            "ports: ['127.0.0.1:8103:80', '0.0.0.0:8103:80/udp']",
            "ports: ['127.0.0.1:8104:80', '192.0.2.1:8104:80', '[::1]::81']",
            r#"environment: {A: "\nb", B: "$$C", C: null, D: ""}, command: ["\n", " a\nb", ""]"#,
            "entrypoint: '', init: false, stop_grace_period: 0s, healthcheck: {}, logging: {}",
            "deploy: {replicas: 0, update_config: {parallelism: 0}, restart_policy: {delay: 0s}}",
            "deploy: {update_config: {}, restart_policy: {}, resources: {limits: {}}}",
            "deploy: {mode: replicated-job, schedule: '@daily'}, x-skep-prefetch: true",
            "tmpfs: ['/a:size=1m'], shm_size: 1g, ulimits: {core: 0}, devices: [/dev/null]",
            "x-skep-depends: true, depends_on: {b: {condition: service_healthy}}",
            "x-skep-depends: true, depends_on: {c: {condition: service_started, required: false}}",
            "cpuset: 0, cpu_shares: 2, mem_swappiness: 0, uts: host, platform: arm64",
            "networks: {default: {mac_address: '02:00:00:00:00:01', interface_name: lan}}",
            "volumes: ['/a:/b:z,ro', /c, {type: bind, source: /d, target: /d, bind: {}}]",
        ] {
            let text = format!("services: {{a: {{image: a, {keys}}}, b: {{image: b}}}}");
            assert_round_trip(&text, Path::new("/"), b"x");
        }
    }

    #[test]
    fn a_bundle_means_what_it_meant_to_the_version_that_made_it() {
        let text = "x-skep-compose: true\nservices: {a: {image: a, domainname: lan, mac_address: '02:00:00:00:00:01'}}";
        let has_settings = |needs: &str| {
            let file = StackFile::parse(format!("{needs}\n{text}").as_bytes())?;
            let spec = &file.specs("shop")?.services[0];
            let has = skep_model::has_settings_beyond_floor(&spec.labels, &spec.task_template);
            Ok::<_, String>(has)
        };
        assert_eq!(has_settings(""), Ok(false));
        assert_eq!(has_settings("needs-a-newer-skep: 0.6.0"), Ok(true));
        let refusal = has_settings("needs-a-newer-skep: 99.0.0").unwrap_err();
        assert!(refusal.contains("needs skep 99.0.0"), "{refusal}");
    }

    #[test]
    fn a_config_keeps_every_byte() {
        let text = "{services: {a: {image: a}}, configs: {c: {file: c}}, secrets: {s: {file: s}}}";
        let parts = [
            "\n", " ", "\t", "\r", "a", "#", "$", "---", "\u{a0}", "\u{feff}", "\0",
        ];
        for first in parts {
            for second in parts {
                for third in ["", "\n", "\n\n", "\n b\n"] {
                    let content = [first, second, third].concat();
                    assert_round_trip(text, Path::new("/"), content.as_bytes());
                }
            }
        }
        assert_round_trip(text, Path::new("/"), b"\xfe\xed");
    }
}
