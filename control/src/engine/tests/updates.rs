//! Automatic updates on a leader whose registry and disks are stand-ins. An image's digest determines
//! what its container does.

use super::verdicts::Containers;
use super::*;
use crate::health::{Condition, Kind, Monitor};
use crate::updates::{Pace, StepKind, statuses};
use skep_model::replication::{
    LocalPoint, OrderProgress, OrderStage, PointOrder, PointSource, RestoreRequest, StorageNotes,
};
use skep_model::stack::{StackDeploy, StackRequest};
use skep_model::updates::*;

const GOOD: &str = "good";
const CRASHES_AT_ONCE: &str = "crash-after-1";
const CRASHES_LATE: &str = "crash-after-60";
/// Midnight UTC on 1 January 2026.
const MIDNIGHT: i64 = 1_767_225_600;

struct Leader {
    node: TestNode,
    containers: Containers,
    pace: Pace,
    monitor: Monitor,
    /// The Unix time at the engine's time 0.
    clock_origin: i64,
    /// The digest of each image's tag.
    registry: BTreeMap<String, String>,
    /// The paths at which the images in the registry have other volumes than the running ones.
    changed_volumes: BTreeSet<String>,
    /// The kinds of work that fail, with their answers.
    faults: BTreeMap<&'static str, UpdateAnswer>,
    /// The kind of each step that was taken.
    steps: Vec<&'static str>,
    is_disk_full: bool,
}

/// Each service is `NAME`, with `+` if it wants updates, `$` if it has data, and `>OTHER` for a dependency.
fn project(name: &str, services: &str) -> StackDeploy {
    let spec = |text: &str| {
        let (own, needed) = text.split_once('>').unwrap_or((text, ""));
        let key = own.trim_end_matches(['+', '$']);
        let mut spec = ServiceSpec {
            name: format!("{name}_{key}"),
            labels: [(STACK_LABEL.into(), name.into())].into(),
            ..ServiceSpec::default()
        };
        spec.task_template.container_spec.image = format!("{key}@first");
        if own.contains('+') {
            spec.labels.insert("skep.update".into(), "apply".into());
            spec.labels.insert("skep.update.every".into(), "1m".into());
        }
        if own.contains('$') {
            spec.task_template.container_spec.mounts = vec![Mount {
                kind: "volume".into(),
                source: spec.name.clone(),
                target: "/data".into(),
                ..Mount::default()
            }];
        }
        if !needed.is_empty() {
            spec.labels.insert(DEPENDS_LABEL.into(), needed.into());
        }
        spec
    };
    StackDeploy {
        stack: name.into(),
        services: services.split(' ').map(spec).collect(),
        ..StackDeploy::default()
    }
}

fn with_label(mut deploy: StackDeploy, name: &str, value: &str) -> StackDeploy {
    deploy.services[0].labels.insert(name.into(), value.into());
    deploy
}

impl Leader {
    fn with(deploy: StackDeploy) -> Self {
        let mut leader = Self {
            node: TestNode::with_swarm(),
            containers: Containers::default(),
            pace: Pace::default(),
            monitor: Monitor::default(),
            clock_origin: MIDNIGHT,
            registry: BTreeMap::new(),
            changed_volumes: BTreeSet::new(),
            faults: BTreeMap::new(),
            steps: Vec::new(),
            is_disk_full: false,
        };
        leader.node.deploy_stack(deploy);
        leader.run(30);
        leader
    }

    /// Does the node's part in an order for a local point.
    fn copy_data(&mut self) {
        let orders = self.node.engine.state.records::<PointOrder>();
        let progress = orders.map(|(_, order)| {
            let service = self.node.service("shop_app");
            let mut tasks = self.node.engine.state.assignments_of(&service.id);
            let is_serving = tasks.any(|task| task.node.is_some() && task.is_live());
            match order.stage {
                OrderStage::Preparing => {
                    assert!(is_serving, "the project has stopped for the first copy")
                }
                OrderStage::Applying => assert!(!is_serving, "the point lacks the last writes"),
                OrderStage::Stopping => {}
            }
            OrderProgress {
                order: order.id,
                stage: order.stage,
                has_failed: self.is_disk_full,
                message: "no room".into(),
            }
        });
        let notes = StorageNotes {
            local_points: progress.collect(),
            ..StorageNotes::default()
        };
        self.node.input(Input::Notes(notes));
        self.node.input(Input::Copies(BTreeMap::new()));
    }

    fn return_to_point(&mut self, revision: u64, point: String) {
        let state = &self.node.engine.state;
        let local: LocalPoint = state.record("shop").unwrap();
        let (holder, volumes) = local.places.first_key_value().unwrap();
        let source = PointSource {
            point,
            holder: holder.clone(),
        };
        let (step, _) = crate::stack::rollback_step(state, "shop", Some(revision)).unwrap();
        let request = RestoreRequest {
            sources: [(volumes[0].name.clone(), source)].into(),
            rollback: Some(step),
            keeps_files: true,
        };
        self.node.request(Request::RestorePoints(request)).unwrap();
        while self.node.data_restore().is_open() {
            self.node.succeed_step();
        }
        assert_eq!(self.node.data_restore().failure(), None);
    }

    fn push(&mut self, image: &str, digest: &str) {
        self.registry.insert(image.into(), digest.into());
    }

    fn wall(&self) -> WallTime {
        let seconds = i64::try_from(self.node.now.since(Millis(0)) / 1_000).unwrap();
        WallTime((self.clock_origin + seconds) * SECOND)
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / 5 {
            self.copy_data();
            self.containers.run(&mut self.node, 5);
            let now = self.node.now;
            let wall = self.wall();
            while let Some(step) = self.pace.next(self.node.engine.view(), now, wall) {
                let project = step.project.clone();
                let answer = match &step.kind {
                    StepKind::Work(work) => self.work(work.clone()),
                    StepKind::Request(request) => {
                        self.steps.push("deploy");
                        self.request(&project, request.clone())
                    }
                };
                if let Some(request) = self.pace.note(now, step, answer) {
                    assert_eq!(self.request(&project, request), UpdateAnswer::Done);
                }
            }
            let state = &self.node.engine.state;
            let updates = ["shop", "blog"].map(|name| state.current_update(name));
            let under_way = updates.iter().flatten().filter(|one| one.is_under_way());
            assert!(under_way.count() <= 1, "two projects update at once");
            self.monitor.set_wall_time(wall);
            self.monitor.assess(now, self.node.engine.view(), &[]);
        }
    }

    fn request(&mut self, project: &str, request: UpdateRequest) -> UpdateAnswer {
        let stack = project.to_owned();
        match self
            .node
            .change_stack(StackRequest::Update { stack, request })
        {
            Ok(_) => UpdateAnswer::Done,
            Err(error) => UpdateAnswer::failed(error.message),
        }
    }

    fn work(&mut self, work: UpdateWork) -> UpdateAnswer {
        let kind = match work {
            UpdateWork::Check { .. } => "check",
            UpdateWork::Fetch { .. } => "fetch",
            UpdateWork::ReturnToPoint { .. } => "undo",
        };
        self.steps.push(kind);
        if let Some(fault) = self.faults.get(kind) {
            return fault.clone();
        }
        match work {
            UpdateWork::Check {
                source, running, ..
            } => {
                let latest = self.registry.get(&source.name);
                let latest = latest.map_or("first", String::as_str);
                return UpdateAnswer::Sighted(Sighting {
                    tag: source.name,
                    is_newer: latest != running,
                    changed_volumes: Some(self.changed_volumes.clone()),
                    latest: latest.into(),
                    running,
                    drawback: (latest == "older").then(|| "the tag has an older image".into()),
                });
            }
            UpdateWork::Fetch { .. } => {}
            UpdateWork::ReturnToPoint { revision, point } => self.return_to_point(revision, point),
        }
        UpdateAnswer::Done
    }

    fn digest_of(&self, service: &str) -> String {
        let spec = self.node.service(service).spec;
        let (_, digest) = name_and_digest(&spec);
        digest.to_owned()
    }

    fn count(&self, kind: &str) -> usize {
        self.steps.iter().filter(|step| **step == kind).count()
    }

    fn tag(&self, image: &str) -> Option<String> {
        let load: Option<ImageTag> = self.node.engine.state.record(image);
        load.map(|load| load.digest)
    }

    fn conditions(&self) -> Vec<Condition> {
        let mut all = self.monitor.conditions();
        // The engine's own clock stands in 1970.
        all.retain(|condition| {
            ![Kind::BackupOverdue, Kind::NightlyBackupFailed].contains(&condition.kind)
        });
        all
    }

    #[track_caller]
    fn assert_only_condition(&self, kind: Kind, part: &str) {
        let all = self.conditions();
        let [only] = &all[..] else {
            panic!("{all:#?}");
        };
        let text = format!("{}: {}", only.summary, only.remedy);
        assert!(only.kind == kind && text.contains(part), "{only:#?}");
    }

    fn note(&self) -> String {
        let mut all = statuses(self.node.engine.view(), "shop", self.wall());
        all.remove(0).note
    }
}

#[test]
fn no_registry_is_asked_without_the_label_and_an_unchanged_check_writes_nothing() {
    let mut leader = Leader::with(project("shop", "web"));
    leader.push("web", GOOD);
    leader.run(300);
    assert_eq!(leader.steps, [""; 0]);

    let mut leader = Leader::with(project("shop", "web+"));
    leader.run(700);
    let version = leader.node.engine.state.version();
    leader.steps.clear();
    leader.run(600);
    assert_eq!(leader.steps, ["check"; 10]);
    assert_eq!(leader.node.engine.state.version(), version);
}

#[test]
fn a_site_takes_no_update() {
    let mut leader = Leader::with(project("shop", "web+"));
    let state = &mut leader.node.engine.state;
    assert_eq!(crate::updates::wanted(state).len(), 1);
    let enrolment = state.put_record("", &site::Site::default()).unwrap();
    state.apply(state.version() + 1, WallTime(1), Vec::from_iter(enrolment));
    assert!(crate::updates::wanted(state).is_empty());
}

#[test]
fn notify_only_raises_a_condition_until_the_owner_deploys() {
    let deploy = with_label(project("shop", "web+"), "skep.update", "notify");
    let mut leader = Leader::with(deploy.clone());
    leader.push("web", GOOD);
    leader.run(120);
    leader.assert_only_condition(Kind::ImageOutdated, "skep compose pull");
    assert_eq!(leader.steps.len(), leader.count("check"));

    let mut newer = deploy;
    newer.services[0].task_template.container_spec.image = format!("web@{GOOD}");
    leader.node.deploy_stack(newer);
    leader.run(30);
    assert_eq!(leader.conditions(), []);
}

#[test]
fn an_update_begins_only_once_its_data_has_a_point_which_goes_a_day_after_its_probation() {
    let mut leader = Leader::with(project("shop", "app+ db$"));
    leader.is_disk_full = true;
    leader.push("app", GOOD);
    leader.run(120);
    assert_eq!(leader.digest_of("shop_app"), "first");
    leader.assert_only_condition(Kind::UpdateFailed, "no room");

    leader.is_disk_full = false;
    leader.run(3_700);
    assert_eq!(leader.digest_of("shop_app"), GOOD);
    assert_eq!(leader.tag("app").as_deref(), Some(GOOD));
    assert_eq!(leader.conditions(), []);

    let has_point = |leader: &Leader| {
        leader
            .node
            .engine
            .state
            .record::<LocalPoint>("shop")
            .is_some()
    };
    leader.run(700);
    assert!(has_point(&leader));
    leader.node.now = leader.node.now.plus(24 * 3_600_000);
    leader.run(30);
    assert!(!has_point(&leader));
}

#[test]
fn an_update_waits_if_its_image_changes_a_volume_that_the_service_does_not_mount() {
    for (path, waits) in [("/data", false), ("/data/18", true), ("/var/lib", true)] {
        let mut leader = Leader::with(project("shop", "app+$"));
        leader.changed_volumes.insert(path.into());
        leader.push("app", GOOD);
        leader.run(180);
        let expected = if waits { "first" } else { GOOD };
        assert_eq!(leader.digest_of("shop_app"), expected, "{path}");
        if waits {
            leader.assert_only_condition(Kind::UpdateStalled, path);
        }
    }
}

#[test]
fn without_isolation_neither_the_data_nor_the_older_image_returns_by_itself() {
    let privileged = || with_label(project("shop", "app+$"), PRIVILEGED_LABEL, "true");
    // The isolation ends with the verdict, so it covers no later crash.
    for (deploy, digest) in [
        (privileged(), CRASHES_AT_ONCE),
        (project("shop", "app+$"), CRASHES_LATE),
    ] {
        let mut leader = Leader::with(deploy);
        leader.push("app", digest);
        leader.run(600);
        // A deploy that changes nothing leaves the update alone.
        let mut same = project("shop", "app+$");
        same.services = vec![leader.node.service("shop_app").spec];
        same.options.rollback_on_failure = true;
        same.options.keeps_steps = true;
        leader.node.deploy_stack(same);
        leader.run(600);
        assert_eq!(leader.digest_of("shop_app"), digest);
        assert_eq!([leader.count("deploy"), leader.count("undo")], [1, 0]);
        let conditions = leader.conditions();
        let failure = conditions.iter().find(|one| one.kind == Kind::UpdateFailed);
        let remedy = &failure.unwrap().remedy;
        assert!(remedy.contains("--with-data"), "{remedy}");
    }
}

#[test]
fn an_update_that_fails_in_isolation_goes_back_with_the_data_of_its_whole_project() {
    let mut leader = Leader::with(project("shop", "app+ db$"));
    leader.push("app", CRASHES_AT_ONCE);
    leader.run(900);
    assert_eq!(leader.digest_of("shop_app"), "first");
    assert_eq!(leader.tag("app"), None);
    assert_eq!([leader.count("deploy"), leader.count("undo")], [1, 1]);
    leader.assert_only_condition(Kind::UpdateFailed, "taken back with its data");
    assert_eq!(leader.node.engine.state.isolation("shop"), None);
}

#[test]
fn a_sites_release_that_may_change_data_goes_back_with_it_and_without_room_goes_on() {
    // The data stays, with the image that may have changed it, if it has no point.
    for (services, is_disk_full, undos, digest) in [
        ("app$", false, 1, "first"),
        ("app$", true, 0, CRASHES_AT_ONCE),
        ("app db$", false, 0, "first"),
    ] {
        let mut leader = Leader::with(project("shop", services));
        leader.is_disk_full = is_disk_full;
        let mut release = project("shop", services);
        release.services[0].task_template.container_spec.image = format!("app@{CRASHES_AT_ONCE}");
        release.options.source = format!("{}shop-2", skep_model::stack::ORDER_SOURCE);
        release.options.rollback_on_failure = true;
        release.options.keeps_steps = true;
        leader.node.deploy_stack(release);
        leader.run(600);
        assert_eq!(leader.count("undo"), undos, "{services} {is_disk_full}");
        assert_eq!(
            leader.digest_of("shop_app"),
            digest,
            "{services} {is_disk_full}"
        );
        assert_eq!(leader.node.engine.state.isolation("shop"), None);
    }
}

#[test]
fn an_older_image_is_not_taken() {
    let mut leader = Leader::with(project("shop", "web+"));
    leader.push("web", "older");
    leader.run(300);
    assert_eq!(leader.digest_of("shop_web"), "first");
    assert!(leader.note().contains("waits: the tag has an older image"));
}

#[test]
fn an_update_that_the_owner_rolls_back_stays_undone() {
    let mut leader = Leader::with(project("shop", "web+"));
    leader.push("web", GOOD);
    leader.run(120);
    let rollback = StackRequest::Rollback {
        stack: "shop".into(),
        revision: None,
    };
    leader.node.change_stack(rollback).unwrap();
    leader.run(600);
    assert_eq!(leader.digest_of("shop_web"), "first");
    assert!(leader.note().contains("not tried again"));
    assert_eq!(leader.conditions(), []);
}

#[test]
fn a_project_takes_its_images_together_and_a_good_one_is_not_blamed_for_a_bad_one() {
    let mut leader = Leader::with(project("shop", "web+ worker+"));
    leader.node.deploy_stack(project("blog", "blog+"));
    for (image, digest) in [("web", GOOD), ("worker", CRASHES_AT_ONCE), ("blog", GOOD)] {
        leader.push(image, digest);
    }
    leader.pace = Pace::default();
    leader.run(300);
    leader.assert_only_condition(Kind::UpdateFailed, "worker");
    leader.run(3_600);
    let digests = ["shop_web", "shop_worker", "blog_blog"].map(|name| leader.digest_of(name));
    assert_eq!(digests, [GOOD, "first", GOOD]);
    assert_eq!(leader.count("deploy"), 3);
}

#[test]
fn a_correction_that_comes_at_once_leaves_time_for_the_alert() {
    let deploy = with_label(project("shop", "web+"), "skep.update.every", "5s");
    let mut leader = Leader::with(deploy);
    leader.push("web", CRASHES_AT_ONCE);
    for _ in 0..20 {
        if leader.conditions().is_empty() {
            leader.run(5);
        }
    }
    leader.push("web", GOOD);
    leader.run(35);
    leader.assert_only_condition(Kind::UpdateFailed, "rolled back");
    leader.run(30);
    assert_eq!(leader.digest_of("shop_web"), GOOD);
}

#[test]
fn an_update_waits_for_its_window_and_for_a_clock() {
    let deploy = with_label(project("shop", "web+"), "skep.update.window", "30 0 * * *");
    for (clock_origin, note, digest) in [(MIDNIGHT, "opens in", GOOD), (0, "clock", "first")] {
        let mut leader = Leader::with(deploy.clone());
        leader.clock_origin = clock_origin;
        leader.push("web", GOOD);
        leader.run(1_500);
        assert_eq!(leader.digest_of("shop_web"), "first");
        assert!(leader.note().contains(note), "{}", leader.note());
        leader.run(400);
        assert_eq!(leader.digest_of("shop_web"), digest);
    }
}

#[test]
fn a_registry_that_fails_is_asked_again_when_it_allows() {
    for (is_passing, retry_after_ms, checks, conditions) in
        [(true, 0, 10, 0), (true, 3_600_000, 1, 0), (false, 0, 10, 1)]
    {
        let mut leader = Leader::with(project("shop", "web+"));
        leader.push("web", GOOD);
        let fault = UpdateAnswer::Failed {
            message: "no".into(),
            is_passing,
            retry_after_ms,
        };
        leader.faults.insert("check", fault);
        leader.steps.clear();
        leader.run(600);
        assert_eq!(leader.count("check").min(10), checks);
        assert_eq!(leader.conditions().len(), conditions);
        leader.faults.clear();
        leader.run(3_600);
        assert_eq!(leader.digest_of("shop_web"), GOOD);
        assert_eq!(leader.conditions(), []);
    }
}
