//! Checks that stack files from other projects are printed, deployed and rejected as by the docker
//! client, and that they run.
//!
//! The files are not part of this repository, so these tests are ignored unless `tests/run` finds
//! them. `SKEP_STACKS` names their directory, whose `expected` holds the output of `docker stack
//! config` for each.

use super::{normalized_output, stack_config};
use serde_json::{Value, json};
use skep_compose::{File, Stack, Surroundings};
use skep_tests::{Client, CmdOutput, Node, run, until};
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The environment in which the expected output was recorded.
const VARIABLES: [(&str, &str); 6] = [
    ("HOME", "/root"),
    ("DOMAIN", "example.test"),
    ("USERNAME", "admin"),
    ("HASHED_PASSWORD", "$apr1$x$y"),
    ("EMAIL", "ops@example.test"),
    ("HOSTNAME", "node1"),
];

/// Stacks merged from two files: the base file's suffix, the override file's suffix and the name of
/// the expected output.
const MERGED: [(&str, &str, &str); 2] = [
    (
        "drupal-base.yml",
        "drupal-prod-override.yml",
        "MERGE_drupal-base+prod",
    ),
    (
        "dogvscat__elk.yml",
        "elk-override.yml",
        "MERGE_elk+override",
    ),
];

/// Name suffixes of the stacks that must be rejected, with the accepted errors. A file with several
/// faults lists several, because the clients may validate in a different order.
const REJECTED: [(&str, &[&str]); 4] = [
    // Override files, which specify no image on their own.
    ("drupal-prod-override", &["no image specified"]),
    ("elk-override", &["no image specified"]),
    (
        "MERGE_elk+override",
        &["version mismatched between two composefiles : 3.7 and 3.3"],
    ),
    // Uses every field, including some that conflict.
    (
        "docker__cli__full-example",
        &[
            "undefined volume \"datavolume\"",
            "undefined network \"other-other-network\"",
            "plugin \"overlay\" not found",
        ],
    ),
];

/// Name suffixes of the stacks whose tasks need only their images from the node.
const RUNNABLE: [&str; 14] = [
    "dogvscat__prune",
    "drupal-base",
    "voting-null-deploy",
    "traefik-best-practice__swarm",
    "docker-elk__stack",
    "docs__zookeeper",
    "voting-app__stack-2020",
    "voting-app__stack-2024",
    "container.training__elk",
    "prometheus-config",
    "sockshop-swarm",
    "gateway-0.6.1",
    "faas__stack-2020-09",
    "traefik-v1",
];

/// The overlay option that holds the allocated VXLAN ID.
const VXLAN_ID: &str = "com.docker.network.driver.overlay.vxlanid_list";

/// The directory of stack files.
fn stacks_dir() -> PathBuf {
    let directory = std::env::var_os("SKEP_STACKS").expect("SKEP_STACKS is not set");
    let directory = fs::canonicalize(directory).expect("SKEP_STACKS names a directory");
    let shown = directory.display();
    assert!(
        directory.join("expected").is_dir(),
        "{shown} has no `expected`"
    );
    assert!(!stacks(&directory).is_empty(), "{shown} has no stack files");
    directory
}

/// Returns each stack's name under `expected` and its files.
fn stacks(dir: &Path) -> Vec<(String, Vec<String>)> {
    let entries = fs::read_dir(dir).expect("read directory");
    let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    let mut names: Vec<String> = names.filter(|name| name.ends_with(".yml")).collect();
    names.sort_unstable();
    let find = |end: &str| names.iter().find(|name| name.ends_with(end)).cloned();
    let merged = MERGED.iter().filter_map(|(base, overlay, expected)| {
        let files = vec![find(base)?, find(overlay)?];
        Some(((*expected).to_owned(), files))
    });
    let merged: Vec<_> = merged.collect();
    let single = names.into_iter().map(|name| {
        let expected = name.trim_end_matches(".yml").to_owned();
        (expected, vec![name])
    });
    single.chain(merged).collect()
}

#[test]
#[ignore = "needs the stack files in SKEP_STACKS"]
fn real_files_are_printed_as_dockers_client_prints_them() {
    let dir = stacks_dir();
    let parent = format!(
        "{}/",
        dir.parent().expect("the directory has a parent").display()
    );
    let expected = |name: &str, kind: &str| {
        let path = dir.join(format!("expected/{name}.{kind}"));
        fs::read_to_string(path).unwrap_or_default()
    };
    let stacks = stacks(&dir);
    let mut mismatches = Vec::new();
    for (name, files) in &stacks {
        let names: Vec<&str> = files.iter().map(String::as_str).collect();
        let output = stack_config(&skep_tests::skep(), &dir, &names, &VARIABLES);
        // A docker log line has the form: time="T" level=warning msg="text".
        let messages = expected(name, "stderr");
        let messages = messages
            .lines()
            .map(|line| match line.split_once(" msg=\"") {
                Some((_, message)) => message.trim_end_matches('"').replace("\\\"", "\""),
                None => line.to_owned(),
            });
        // skep does publish a port at its address.
        let messages = messages.filter(|line| !line.starts_with("ignoring IP-address"));
        let missing: Vec<String> = messages.filter(|line| !output.err.contains(line)).collect();
        let expected_yaml = expected(name, "yml");
        let is_same = if expected_yaml.is_empty() {
            output.code != 0
        } else {
            // Some files refer to paths in the parent directory.
            output.code == 0
                && normalized_output(&output, &dir, "/corpus").replace(&parent, "/")
                    == expected_yaml
        };
        if !is_same || !missing.is_empty() {
            mismatches.push(format!("{name}: {} {missing:?}", output.err));
        }
    }
    println!("{} real stacks", stacks.len());
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// Both clients deploy each stack to a swarm whose only node is drained, so the specs can be
/// compared without any images.
#[test]
#[ignore = "needs the stack files in SKEP_STACKS"]
fn real_files_become_the_services_that_dockers_client_makes() {
    let real = stacks_dir();
    let node = Node::start("real");
    node.docker(&["swarm", "init"]).ok();
    let drain = ["node", "update", "--availability", "drain", "real"];
    node.docker(&drain).ok();
    // Use a private copy, because the test creates the files that the stacks refer to.
    let dir = node.dir().join("of/other/people");
    copy_dir(&real, &dir);
    let mut mismatches = Vec::new();
    let mut deployed = 0;
    let mut rejected = 0;
    for (name, files) in stacks(&dir) {
        let stack = read_stack(&dir, &files);
        let provided = stack.map_or_else(Vec::new, |stack| create_dependencies(&node, &stack));
        let [theirs, ours] = Client::BOTH.map(|client| {
            let output = deploy(&node, client, &dir, &files);
            let mut objects = stack_objects(&node);
            for service in objects["services"].as_array_mut().expect("a list") {
                let labels = service["Labels"].as_object_mut().expect("it has labels");
                labels.remove("skep.create-dirs");
            }
            node.docker(&["stack", "rm", "real"]);
            (output, objects)
        });
        // Remove the external objects, because other stacks create objects with the same names.
        for (kind, name) in provided {
            node.docker(&[kind, "rm", &name]).ok();
        }
        match (theirs.0.code, ours.0.code) {
            (0, 0) if theirs.1 == ours.1 => deployed += 1,
            (0, 0) => mismatches.push(format!("{name}: {}", difference(&theirs.1, &ours.1))),
            (0, _) => mismatches.push(format!("{name} is refused: {}", ours.0)),
            (_, 0) => mismatches.push(format!("{name} is deployed, not refused: {}", theirs.0)),
            _ => {
                rejected += 1;
                let known = REJECTED.iter().find(|(end, _)| name.ends_with(end));
                let reasons = known.map(|(_, reasons)| *reasons).unwrap_or_default();
                for output in [theirs.0, ours.0] {
                    if !reasons.iter().any(|reason| output.err.contains(reason)) {
                        mismatches.push(format!(
                            "{name} is refused, and not for {reasons:?}: {output}"
                        ));
                    }
                }
            }
        }
    }
    println!("{deployed} real stacks deployed, {rejected} refused");
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

/// The real images are not available, so each is replaced by an image that ignores its command and
/// sleeps.
#[test]
#[ignore = "needs the stack files in SKEP_STACKS"]
fn real_files_run_with_stand_ins_for_their_images() {
    let real = stacks_dir();
    let node = Node::start("real");
    node.load("busybox");
    node.docker(&["swarm", "init"]).ok();
    let tar = node.dir().join("stand-in.tar");
    let tar = tar.to_string_lossy();
    node.docker(&["create", "--name", "made", "busybox"]).ok();
    node.docker(&["export", "-o", &tar, "made"]).ok();
    node.docker(&["rm", "made"]).ok();
    let entrypoint = r#"ENTRYPOINT ["sh", "-c", "exec sleep 1d"]"#;
    let stop_signal = "STOPSIGNAL KILL";
    let import = [
        "import",
        "-c",
        entrypoint,
        "-c",
        stop_signal,
        &tar,
        "stand-in:1",
    ];
    node.docker(&import).ok();
    let dir = node.dir().join("of/other/people");
    copy_dir(&real, &dir);
    let mut stacks = stacks(&dir);
    stacks.retain(|(name, _)| RUNNABLE.iter().any(|end| name.ends_with(end)));
    assert!(!stacks.is_empty(), "SKEP_STACKS has none of {RUNNABLE:?}");
    for (name, files) in stacks {
        let stack = read_stack(&dir, &files).expect("it can be read");
        for service in stack.services.values() {
            node.docker(&["tag", "stand-in:1", &service.image]).ok();
        }
        let provided = create_dependencies(&node, &stack);
        deploy(&node, Client::Skep, &dir, &files).ok();
        until(&format!("all tasks of {name} run"), || {
            let args = ["stack", "services", "--format", "{{.Replicas}}", "real"];
            let listed = node.docker(&args);
            let is_up = |line: &&str| {
                let counts = line
                    .split(' ')
                    .next()
                    .and_then(|column| column.split_once('/'));
                counts.is_some_and(|(running, desired)| running == desired)
            };
            let lines = listed.lines();
            (lines.len() == stack.services.len() && lines.iter().all(is_up)).then_some(())
        });
        node.docker(&["stack", "rm", "real"]).ok();
        until("its containers are gone", || {
            node.docker(&["ps", "-aq"]).ok().is_empty().then_some(())
        });
        for (kind, name) in provided {
            node.docker(&[kind, "rm", &name]).ok();
        }
    }
}

fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create directory");
    for entry in fs::read_dir(from).expect("it can be read").flatten() {
        let path = entry.path();
        let to = to.join(entry.file_name());
        if path.is_dir() {
            copy_dir(&path, &to)
        } else {
            fs::write(&to, fs::read(&path).expect("it can be read")).expect("it is written")
        }
    }
}

/// Parses the stack files to find the stack's dependencies. Returns `None` if they are invalid.
fn read_stack(dir: &Path, files: &[String]) -> Option<Stack> {
    let file = |name: &String| File {
        name: name.clone(),
        text: fs::read_to_string(dir.join(name)).expect("a stack file is a text"),
        ..File::default()
    };
    let files: Vec<File> = files.iter().map(file).collect();
    let variables = VARIABLES.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let context = Surroundings {
        folder: dir.to_string_lossy().into_owned(),
        environment: BTreeMap::from(variables),
        interpolates: true,
    };
    let draft = skep_compose::read(&files, context).ok()?;
    let texts = draft.named_files().map(|path| (path, Ok(String::new())));
    let texts = texts.collect();
    Some(draft.finish(&texts).ok()?.stack)
}

/// Creates the external objects and files that a stack needs. Returns the kind and name of each
/// swarm object created.
fn create_dependencies(node: &Node, stack: &Stack) -> Vec<(&'static str, String)> {
    let mut objects = Vec::new();
    for network in stack.networks.values() {
        if network.external.is_external {
            let args = ["network", "create", "-d", "overlay", "--attachable"];
            // Creating `bridge` fails because it already exists.
            if node.docker(&[&args[..], &[&network.name]].concat()).code == 0 {
                objects.push(("network", network.name.clone()));
            }
        }
    }
    let secrets = stack.secrets.values().map(|secret| ("secret", secret));
    let configs = stack.configs.values().map(|config| ("config", config));
    for (kind, content) in secrets.chain(configs) {
        if content.external.is_external {
            let args = [kind, "create", &content.name, "-"];
            let created = node.client_with_input(Client::Docker, &args, b"kept");
            if created.code == 0 {
                objects.push((kind, content.name.clone()));
            }
            continue;
        }
        let path = Path::new(&content.file);
        if path.starts_with(node.dir()) && !path.exists() {
            let dir = path.parent().expect("the file has a parent directory");
            fs::create_dir_all(dir).expect("create directory");
            fs::write(path, "something").expect("a file can be written");
        }
    }
    objects
}

fn deploy(node: &Node, client: Client, dir: &Path, files: &[String]) -> CmdOutput {
    let mut command = node.client_command(client);
    command.envs(VARIABLES).args(["stack", "deploy"]);
    command.arg("--resolve-image=never");
    for file in files {
        command.arg("-c").arg(dir.join(file));
    }
    run(command.arg("real"))
}

/// Returns all objects of the stack, with IDs replaced by names.
fn stack_objects(node: &Node) -> Value {
    let filters = "filters=%7B%22label%22%3A%5B%22com.docker.stack.namespace%3Dreal%22%5D%7D";
    let mut names = Vec::new();
    let mut all = BTreeMap::new();
    for kind in ["networks", "secrets", "configs", "services"] {
        let listed = node.api("GET", &format!("/{kind}"), None).json;
        for one in listed.as_array().into_iter().flatten() {
            let (id, name) = match kind {
                "networks" => (&one["Id"], &one["Name"]),
                _ => (&one["ID"], &one["Spec"]["Name"]),
            };
            names.push((id.to_string(), name.to_string()));
        }
        let mut own = node.api("GET", &format!("/{kind}?{filters}"), None).json;
        let mut own = own.as_array_mut().map(std::mem::take).unwrap_or_default();
        for one in &mut own {
            match kind {
                // Drop the values that the swarm allocates, which differ between deployments.
                "networks" => {
                    let options = one["Options"].as_object_mut();
                    options.map(|options| options.remove(VXLAN_ID));
                    ["Id", "Created", "IPAM"]
                        .iter()
                        .for_each(|field| one[field] = json!(null));
                }
                _ => *one = one["Spec"].take(),
            }
        }
        own.sort_by_key(|one| one["Name"].to_string());
        all.insert(kind, own);
    }
    let mut text = json!(all).to_string();
    for (id, name) in names {
        text = text.replace(&id, &name);
    }
    serde_json::from_str(&text).expect("it still is JSON")
}

/// Describes the first field that differs, with both values.
fn difference(theirs: &Value, ours: &Value) -> String {
    fn find(path: &str, theirs: &Value, ours: &Value) -> Option<String> {
        match (theirs, ours) {
            (Value::Object(one), Value::Object(other)) => {
                let keys = one.keys().chain(other.keys());
                let mut keys = keys.filter(|key| one.get(*key) != other.get(*key));
                let key = keys.next()?;
                find(&format!("{path}.{key}"), &theirs[key], &ours[key])
            }
            (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
                let mut pairs = one.iter().zip(other).enumerate();
                let (at, (one, other)) = pairs.find(|(_, (one, other))| one != other)?;
                find(&format!("{path}[{at}]"), one, other)
            }
            _ => Some(format!("{path} is {ours}, and by docker's client {theirs}")),
        }
    }
    find("", theirs, ours).unwrap_or_default()
}
