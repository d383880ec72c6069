//! A model of a swarm with one stack, as the routes of a deploy show it.

use super::STACK;
use super::images::{IMAGE, Images};
use serde_json::{Value, json};
use skep_bundle::stack_file::{BundledSecret, StackFile};
use skep_bundle::{passphrase, pin, specs};
use skep_client::scripted::{Reply, Request, Script};
use skep_images::bundle::BundleHead;
use skep_images::{Digest, Platform};
use skep_model::ServiceSpec;
use skep_model::project::{OperationStatus, Receipt};
use skep_model::stack::StackReport;
use skep_types::bundle::{DeployEvent, DeployRequest, DirectoryIdentity, StackImage, Step};
use skep_types::stack::{Deploy, Stack};
use std::collections::{BTreeMap, BTreeSet};

/// The node that the client reaches.
pub(super) const REACHED: &str = "pi1";
pub(super) const OTHER: &str = "pi2";
/// The Docker of a board has a later build of the image than the owner has.
pub(super) const DOCKERS_RELEASE: u32 = 9;

/// All that a deploy may change, apart from the blobs.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct State {
    pub(super) services: BTreeMap<String, ServiceSpec>,
    /// The specs of the networks, secrets and configs, by their collection and name.
    pub(super) objects: BTreeMap<(String, String), Value>,
    /// The volumes that have data from before the deploy, with their nodes.
    pub(super) volumes: BTreeMap<String, String>,
    pub(super) revision: u64,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct Node {
    pub(super) state: State,
    pub(super) images: Images,
    pub(super) is_in_no_swarm: bool,
    /// The client runs on the board.
    pub(super) sees_project: bool,
    /// The node whose Docker has the project's volume and image.
    pub(super) docker_node: Option<&'static str>,
    /// What that Docker has instead.
    pub(super) docker_survey: Option<Value>,
    pub(super) is_docker_unreadable: bool,
    pub(super) fails_image_copies: bool,
    /// A directory that the stack had bound before it was removed.
    pub(super) bound_path: Option<String>,
    /// It lists none of the stack's images as gathered.
    pub(super) gathers_nothing: bool,
    /// The looks at the stack that remain until the leader gives its verdict.
    pub(super) looks_until_verdict: u32,
}

fn reply(body: Value) -> Reply {
    Reply::json(&body)
}

fn list(items: impl Iterator<Item = Value>) -> Reply {
    reply(items.collect())
}

fn platforms() -> Vec<Platform> {
    vec!["linux/arm64".parse().unwrap()]
}

impl Script for Node {
    fn answer(&mut self, request: &Request) -> Reply {
        let segments: Vec<&str> = request.path.split('/').skip(1).collect();
        match segments[..] {
            ["nodes" | "services", ..] | ["skep", "v1", "volumes" | "bundles", ..]
                if self.is_in_no_swarm =>
            {
                Reply::error(503, "not a swarm manager")
            }
            ["skep", "v1", ref route @ ..] => self.answer_own_route(route, request),
            ["version"] => reply(json!({"Platform": {"Name": "skep"}})),
            ["info"] => {
                let state = if self.is_in_no_swarm {
                    "inactive"
                } else {
                    "active"
                };
                let swarm = json!({"NodeID": REACHED, "LocalNodeState": state});
                reply(json!({"Architecture": "aarch64", "Swarm": swarm}))
            }
            ["swarm", "init"] => {
                assert!(std::mem::take(&mut self.is_in_no_swarm));
                Reply::json(&REACHED)
            }
            ["nodes"] => {
                let names = BTreeSet::from([REACHED, self.docker_node.unwrap_or(REACHED)]);
                let platform = json!({"OS": "linux", "Architecture": "aarch64"});
                list(names.iter().map(|name| {
                    let description = json!({"Hostname": name, "Platform": platform});
                    json!({"ID": name, "Status": {"State": "ready"}, "Description": description})
                }))
            }
            ["services"] => list(
                self.state
                    .services
                    .iter()
                    .map(|(name, spec)| json!({"ID": name, "Spec": spec})),
            ),
            [kind @ ("networks" | "secrets" | "configs"), ref rest @ ..] => {
                self.answer_for_objects(kind, rest, request)
            }
            ["volumes"] => reply(json!({})),
            ["volumes", name] => reply(json!({"Name": name, "CreatedAt": "2001-01-01T00:00:00Z"})),
            ["images", "load"] => {
                self.images.load(&request.body);
                Reply::bytes(Vec::new())
            }
            ["distribution", ref name @ .., "json"] => match self.images.target(&name.join("/")) {
                Some(target) => reply(json!({"Descriptor": target, "Platforms": platforms()})),
                None => Reply::error(404, "No such image"),
            },
            _ => panic!("the model lacks the route {}", request.path),
        }
    }
}

impl Node {
    fn answer_own_route(&mut self, route: &[&str], request: &Request) -> Reply {
        let node = request.node.as_deref().unwrap_or(REACHED);
        match *route {
            ["stacks", "any", "status"] => Reply::json(&OperationStatus::default()),
            ["stacks", STACK, "status"] => Reply::json(&self.look()),
            ["stacks", STACK, "files"] => Reply::json(&()),
            ["stacks", STACK] => Reply::json(&Stack::default()),
            ["stacks", STACK, "deploy"] => Reply::json(&self.commit(request.json())),
            ["stacks", STACK, "images"] => {
                let specs = self
                    .state
                    .services
                    .values()
                    .filter(|_| !self.gathers_nothing);
                let names: BTreeSet<&String> = specs
                    .map(|spec| &spec.task_template.container_spec.image)
                    .collect();
                list(names.into_iter().map(|name| {
                    let target = self.images.target(name).unwrap();
                    json!(StackImage {
                        name: name.clone(),
                        target
                    })
                }))
            }
            ["bundles", "deploy"] => Reply::json(&self.deploy_bundle(&request.body)),
            ["images", "loads"] => list(request.json::<Vec<String>>().iter().filter_map(|name| {
                Some(json!({"Name": name, "Digest": self.images.tagged?, "IsAvailable": true}))
            })),
            ["blobs", "missing"] => Reply::json(&self.missing(request.json())),
            ["blobs", digest] => Reply::bytes(self.images.blobs[&digest.parse().unwrap()].clone()),
            ["directory"] => {
                let identity = DirectoryIdentity::of(request.parameter("path").unwrap().as_ref());
                Reply::json(&identity.filter(|_| self.sees_project))
            }
            ["volumes"] => list(
                self.state
                    .volumes
                    .iter()
                    .map(|(name, node)| json!({"Name": name, "NodeID": node})),
            ),
            ["data"] => {
                let places = self
                    .bound_path
                    .iter()
                    .map(|path| json!({"Path": path, "Stack": STACK}));
                reply(json!({"Paths": places.collect::<Value>()}))
            }
            ["docker", "survey"] if self.docker_node == Some(node) => {
                if self.is_docker_unreadable {
                    return Reply::error(500, "Docker does not answer");
                }
                let usual = json!({"Volumes": [{"Name": "shop_data"}], "Images": [IMAGE]});
                let mut survey = self.docker_survey.clone().unwrap_or(usual);
                let query: Value = request.json();
                for kind in ["Volumes", "Images", "Networks"] {
                    if query[kind] == json!([]) {
                        survey[kind] = json!([]);
                    }
                }
                reply(survey)
            }
            ["docker", "survey"] => reply(json!({})),
            ["docker", "copy-volume"] => {
                let name = request.parameter("name").unwrap();
                assert_eq!(self.state.volumes.insert(name, node.to_owned()), None);
                Reply::json(&())
            }
            ["docker", "copy-image"] if self.fails_image_copies => {
                Reply::error(500, "a blob is missing")
            }
            ["docker", "copy-image"] => {
                self.images.build(DOCKERS_RELEASE);
                Reply::bytes(Vec::new())
            }
            _ => panic!("the model lacks the route {}", request.path),
        }
    }

    fn answer_for_objects(&mut self, kind: &str, rest: &[&str], request: &Request) -> Reply {
        let objects = self
            .state
            .objects
            .iter()
            .filter(|((own, _), _)| own == kind);
        let mut objects = objects.map(
            |((_, name), spec)| json!({"ID": name, "Name": name, "Scope": "swarm", "Spec": spec}),
        );
        match *rest {
            [] => list(objects),
            [name] if request.method == "GET" => {
                let found = objects.find(|object| object["ID"] == name);
                found.map_or(Reply::error(404, "not found"), reply)
            }
            _ => {
                assert_eq!(self.put_object(kind, request.json()), rest == ["create"]);
                Reply::json(&())
            }
        }
    }

    /// Returns true if the object is new.
    fn put_object(&mut self, kind: &str, spec: Value) -> bool {
        let key = (kind.to_owned(), spec["Name"].as_str().unwrap().to_owned());
        self.state.objects.insert(key, spec).is_none()
    }

    /// Returns true if the service is new.
    fn put_service(&mut self, spec: ServiceSpec) -> bool {
        for image in spec.task_template.container_spec.images() {
            assert!(self.images.can_run(image), "{image} was not sent first");
        }
        self.state
            .services
            .insert(spec.name.clone(), spec)
            .is_none()
    }

    fn missing(&self, mut blobs: Vec<Digest>) -> Vec<Digest> {
        blobs.retain(|blob| !self.images.blobs.contains_key(blob));
        blobs
    }

    fn load_bundle(&mut self, mut bundle: &[u8]) {
        self.images.load(bundle);
        let head = BundleHead::read(&mut bundle, &[]).unwrap();
        self.images.tagged = head
            .target_of(&IMAGE.parse().unwrap())
            .or(self.images.tagged);
    }

    fn deploy_bundle(&mut self, body: &[u8]) -> DeployEvent {
        let line_end = body.iter().position(|byte| *byte == b'\n').unwrap();
        let (line, bundle) = body.split_at(line_end + 1);
        let request: DeployRequest = serde_json::from_slice(line).unwrap();
        let head = BundleHead::read(&mut &*bundle, &[]).unwrap();
        if request.until == Step::Checked {
            let missing = self.missing(head.layer_blobs()).into_iter();
            return DeployEvent::Missing(missing.map(|blob| (blob, 0)).collect());
        }
        self.load_bundle(bundle);
        let file = StackFile::parse(head.stack().unwrap()).unwrap();
        let mut specs = file.specs(STACK).unwrap();
        let secrets = file.take_secrets(&mut specs);
        let contents =
            passphrase::decrypt_with_any(head.secrets().unwrap().unwrap(), &request.passphrases);
        BundledSecret::fill(&mut specs, secrets, contents.unwrap(), &BTreeSet::new()).unwrap();
        let mut digest = head.target_of(&IMAGE.parse().unwrap());
        if let Some(project) = &request.project {
            specs::select(&mut specs, &project.services);
            digest = project.pins.get(IMAGE).copied().or(digest);
        }
        for spec in &mut specs.services {
            pin::to_digest(spec, digest, platforms());
        }
        let mut deploy = specs::request(&specs);
        deploy.options.prune = request.prune.unwrap_or(file.settings.prune);
        DeployEvent::Accepted {
            stack: STACK.to_owned(),
            services: specs.services.into_iter().map(|spec| spec.name).collect(),
            report: self.commit(deploy),
            has_verdict: false,
        }
    }

    /// Takes the whole stack, as the leader does. Only a change makes a revision.
    fn commit(&mut self, deploy: Deploy) -> StackReport {
        let mut report = StackReport::default();
        if deploy.options.dry_run {
            return report;
        }
        let before = self.state.clone();
        for spec in deploy.networks {
            self.put_object("networks", json!(spec));
        }
        for spec in deploy.secrets {
            self.put_object("secrets", json!(spec));
        }
        for spec in deploy.configs {
            self.put_object("configs", json!(spec));
        }
        if deploy.options.prune {
            self.state.services.clear();
        }
        for spec in deploy.services {
            self.put_service(spec);
        }
        if self.state != before {
            self.state.revision += 1;
            self.looks_until_verdict = 2;
        }
        report.revision = Some(self.state.revision);
        report.receipt = Some(Receipt::default());
        report
    }

    fn look(&mut self) -> OperationStatus {
        self.looks_until_verdict = self.looks_until_verdict.saturating_sub(1);
        OperationStatus {
            is_done: self.looks_until_verdict == 0,
            ..OperationStatus::default()
        }
    }
}
