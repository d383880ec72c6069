//! Compares how the skep and docker clients process stack files.
//!
//! Each file under `stacks` covers one aspect of the format. `stacks/expected` holds the printed
//! output and, as JSON, the requests that docker client 28 sent when it deployed the file as
//! `shop`. Files from other projects are tested in `real`.

mod bundles;
mod corpus;
mod deploy;
mod validation;

use serde_json::{Value, json};
use skep_compose::{File, Surroundings};
use skep_model::{FileKind, NetworkSpec, ServiceSpec};
use skep_tests::{CmdOutput, docker, root, run, run_with_input, skep};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Each entry has a name, the files to merge, and whether the docker client accepts them.
const STACKS: &[(&str, &[&str], bool)] = &[
    ("plugins", &["plugins.yml"], true),
    ("accounts", &["accounts.yml"], true),
    ("short", &["short.yml"], true),
    ("long", &["long.yml"], true),
    ("anchors", &["anchors.yml"], true),
    ("variables", &["variables.yml"], true),
    ("merged", &["base.yml", "over.yml"], true),
    ("compose", &["compose.yml"], false),
];

/// Environment variables that the stack files use.
const VARIABLES: &[(&str, &str)] = &[
    ("NAME", "alice"),
    ("EMPTY", ""),
    ("PORT", "8080"),
    ("TRUTH", "true"),
    ("GIVEN", "given"),
    ("HOME", "/keys-of-alice"),
    ("COMPOSE_PROFILES", "all"),
];

/// Runs `stack config` on `files` with the client `program`.
pub(crate) fn stack_config(
    program: &Path,
    dir: &Path,
    files: &[&str],
    variables: &[(&str, &str)],
) -> CmdOutput {
    let mut command = Command::new(program);
    command.args(["stack", "config"]).env_clear();
    command.env("PATH", std::env::var_os("PATH").unwrap_or_default());
    command.envs(variables.iter().copied());
    for file in files {
        command.arg("-c").arg(dir.join(file));
    }
    run(&mut command)
}

/// Returns the output, with the directory path replaced by `name`.
pub(crate) fn normalized_output(output: &CmdOutput, dir: &Path, name: &str) -> String {
    output.ok();
    let dir = dir.to_str().expect("the checkout's path is UTF-8");
    output.out.replace(dir, name)
}

/// Returns true if the docker client has `stack config`. Clients from 2021 do not.
fn docker_has_stack_config() -> bool {
    let help = run(Command::new(docker()).args(["stack", "config", "--help"]));
    let supported = help.out.contains("docker stack config");
    if !supported {
        println!(
            "this docker client has no `stack config`: using output recorded from a newer one"
        );
    }
    supported
}

#[test]
fn our_files_are_printed_as_dockers_client_prints_them() {
    let dir = root().join("tests/clients/stacks");
    let has_config = docker_has_stack_config();
    for (name, files, docker_accepts) in STACKS {
        let expected = fs::read_to_string(dir.join(format!("expected/{name}.yml")))
            .unwrap_or_else(|e| panic!("expected/{name}.yml: {e}"));
        let ours = stack_config(&skep(), &dir, files, VARIABLES);
        assert_eq!(
            normalized_output(&ours, &dir, "/stacks"),
            expected,
            "{name}"
        );
        if has_config && *docker_accepts {
            let theirs = stack_config(&docker(), &dir, files, VARIABLES);
            let theirs = normalized_output(&theirs, &dir, "/stacks");
            assert_eq!(theirs, expected, "{name}, by docker's client");
        }
    }
}

#[test]
fn reads_stacks_from_stdin_or_files_and_errors_give_the_position() {
    let dir = root().join("tests/clients/stacks");
    let stack = |args: &[&str], input: &str| {
        let mut command = Command::new(skep());
        command.args(["stack", "config"]).args(args);
        run_with_input(command.env("TAG", "2"), input.as_bytes())
    };
    let text = "services: {web: {image: 'web:$TAG'}}";
    assert!(stack(&["-c", "-"], text).ok().ends_with("image: web:2"));
    let skipped = stack(&["-c", "-", "--skip-interpolation"], text);
    assert!(skipped.ok().ends_with("image: web:$TAG"), "{skipped}");
    let both = format!("{},-", dir.join("base.yml").display());
    let both = stack(&["--compose-file", &both], text);
    assert!(both.ok().contains("image: web:2"), "{both}");

    stack(&[], "").fails_with("specify a Compose file (with --compose-file)");
    stack(&["-c", "none.yml"], "").fails_with("open none.yml: no such file or directory");
    stack(&["-c", "-"], "services:\n  web:\n    imgae: web:1\n").fails_with(
        "standard input:3:5: services.web Additional property imgae is not allowed: did you mean image?",
    );
    let missing = "services: {web: {image: web, env_file: none.env}}";
    stack(&["-c", "-"], missing).fails_with("standard input:1:40: services.web.env_file open ");
}

/// A `.env` file next to the stack file supplies variables that are not set in the environment.
#[test]
fn a_dot_env_is_read() {
    let dir = std::env::temp_dir().join(format!("skep-dot-env-{}", std::process::id()));
    fs::create_dir_all(&dir).expect("create directory");
    let write = |name: &str, text: &str| {
        fs::write(dir.join(name), text).expect("a file can be written");
    };
    write(".env", "TAG='1' # of today\nNAME=file\n");
    write("stack.yml", "services: {web: {image: \"$NAME:$TAG\"}}\n");
    let output = stack_config(&skep(), &dir, &["stack.yml"], &[("NAME", "own")]);
    fs::remove_dir_all(&dir).expect("remove directory");
    assert!(output.ok().ends_with("image: own:1"), "{output}");
}

#[test]
fn files_are_included_and_profiles_chosen() {
    let dir = std::env::temp_dir().join(format!("skep-include-{}", std::process::id()));
    fs::create_dir_all(dir.join("db")).expect("create directory");
    let write = |name: &str, text: &str| {
        fs::write(dir.join(name), text).expect("a file can be written");
    };
    write(
        "stack.yml",
        "include: [db/stack.yml]\nservices: {web: {image: web, extends: {file: db/common.yml, service: all}}}\n",
    );
    write(
        "db/common.yml",
        "services: {all: {image: none, user: everybody}}\n",
    );
    let db = "services: {db: {image: db, volumes: ['./data:/data']}, shell: {image: db, profiles: [debug]}}\n";
    write("db/stack.yml", db);
    let stack = dir.join("stack.yml");
    let config_with = |args: &[&str]| {
        let mut command = Command::new(skep());
        command.args(["stack", "config", "-c"]).arg(&stack);
        run(command.args(args))
    };
    let some = config_with(&[]);
    let all = config_with(&["--profile", "debug"]);
    fs::remove_dir_all(&dir).expect("remove directory");
    let data = dir.join("db/data").display().to_string();
    assert!(some.ok().contains(&data), "{some}");
    assert!(some.out.contains("user: everybody"), "{some}");
    assert!(
        !some.out.contains("shell:") && all.ok().contains("shell:"),
        "{all}"
    );
    let warning =
        "left out, for none of their profiles is active (--profile, or COMPOSE_PROFILES): shell";
    assert!(some.err.contains(warning), "{some}");
}

/// Removes null fields, which Go writes for absent values.
fn without_nulls(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().filter(|(_, value)| !value.is_null());
            fields
                .map(|(name, value)| (name, without_nulls(value)))
                .collect()
        }
        Value::Array(items) => items.into_iter().map(without_nulls).collect(),
        value => value,
    }
}

#[test]
fn our_files_become_the_specs_that_dockers_client_makes() {
    let dir = root().join("tests/clients/stacks");
    let read =
        |name: &str| fs::read_to_string(dir.join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
    let deployed = |name: &str| dir.join(format!("expected/{name}.json")).is_file();
    for (name, files, _) in STACKS.iter().filter(|(name, ..)| deployed(name)) {
        let context = Surroundings {
            folder: "/stacks".to_owned(),
            environment: VARIABLES
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            interpolates: true,
        };
        let files: Vec<File> = files
            .iter()
            .map(|file| File {
                name: (*file).to_owned(),
                text: read(file),
                ..File::default()
            })
            .collect();
        let draft = skep_compose::read(&files, context).expect("the files are valid");
        let text = |path: String| {
            let text = read(path.trim_start_matches("/stacks/"));
            (path, Ok(text))
        };
        let texts = draft.named_files().map(text).collect();
        let loaded = draft.finish(&texts).expect("the files are valid");
        let mut specs = loaded.specs("shop").expect("the stack can be deployed");
        specs
            .networks
            .sort_by(|one, other| one.name.cmp(&other.name));

        let recorded: Value = serde_json::from_str(&read(&format!("expected/{name}.json")))
            .unwrap_or_else(|e| panic!("expected/{name}.json: {e}"));
        let mut recorded = without_nulls(recorded);
        let networks: Vec<NetworkSpec> =
            serde_json::from_value(recorded["networks"].take()).expect("they are networks");
        assert_eq!(specs.networks, networks, "{name}");
        for (kind, key) in [(FileKind::Secret, "secrets"), (FileKind::Config, "configs")] {
            let ours = specs.files.iter().filter(|file| file.kind == kind);
            let ours: Vec<_> = ours
                .map(|file| (&*file.spec.name, json!(file.spec.labels)))
                .collect();
            let theirs = recorded[key].as_array().expect("they are a list").iter();
            let theirs = theirs.map(|file| {
                (
                    file["Name"].as_str().unwrap_or_default(),
                    file["Labels"].clone(),
                )
            });
            assert_eq!(ours, theirs.collect::<Vec<_>>(), "{name}");
        }
        let services: Vec<ServiceSpec> =
            serde_json::from_value(recorded["services"].take()).expect("they are services");
        for (mut ours, mut theirs) in specs.services.into_iter().zip(services) {
            // IDs are only resolved during deployment. A port's host IP and the short tmpfs syntax
            // are skep extensions.
            let mounts = &mut ours.task_template.container_spec.mounts;
            mounts.retain(|mount| mount.target != "/run");
            let container = &mut theirs.task_template.container_spec;
            container
                .secrets
                .iter_mut()
                .for_each(|secret| secret.secret_id.clear());
            container
                .configs
                .iter_mut()
                .for_each(|config| config.config_id.clear());
            let privileges = container.privileges.as_mut();
            if let Some(account) = privileges.and_then(|p| p.credential_spec.as_mut()) {
                // The engine used for the recording derived IDs by prefixing names with `id-`.
                account.config = account.config.replacen("id-", "", 1);
            }
            let endpoint = ours.endpoint_spec.as_mut().expect("there always is one");
            endpoint
                .ports
                .iter_mut()
                .for_each(|port| port.host_ip.clear());
            ours.labels.remove("skep.create-dirs");
            assert_eq!(ours, theirs, "{name}");
        }
    }
}
