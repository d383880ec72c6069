//! Tests that a missing directory is created once, and never in place of one that a node has.

use super::*;

/// Three nodes, which answer for their host paths.
struct Disks {
    cluster: TestCluster,
    /// What is not simply missing, by node and path.
    found: BTreeMap<(usize, String), PathState>,
    created: Vec<(usize, String)>,
    /// What the second node reports of its data.
    data: Option<data_report::DataReport>,
}

impl Disks {
    fn new() -> Self {
        Self {
            cluster: TestCluster::new(3),
            found: BTreeMap::new(),
            created: Vec::new(),
            data: None,
        }
    }

    fn create(&mut self, name: &str, sources: &[&str], change: impl FnOnce(&mut ServiceSpec)) {
        self.cluster.create(name, 1, |spec| {
            let mounts = sources.iter().map(|source| Mount {
                kind: if source.starts_with('/') {
                    "bind"
                } else {
                    "volume"
                }
                .into(),
                source: (*source).into(),
                target: (*source).into(),
                ..Mount::default()
            });
            spec.task_template.container_spec.mounts = mounts.collect();
            spec.labels
                .insert(CREATE_DIRS_LABEL.into(), sources.join(","));
            change(spec);
        });
    }

    /// Lets the nodes answer one at a time, until nothing changes.
    fn settle(&mut self) {
        for number in (1..=3).cycle().take(12) {
            self.cluster.settle();
            let node = NodeId(format!("n{number:04}"));
            let mut paths = PathInventory::new();
            if self.cluster.liveness.of(&node) != NodeLiveness::Up {
                continue;
            }
            for (path, record) in self.cluster.state.records::<HostPath>() {
                let key = (number, path.to_owned());
                let found = self.found.entry(key.clone()).or_insert(missing(false));
                if record.nodes.get(&node) == Some(&PathRole::Creating)
                    && matches!(found, PathState::Missing { .. })
                {
                    *found = PathState::Present;
                    self.created.push(key);
                }
                paths.insert(path.to_owned(), (record.round, found.clone()));
            }
            self.cluster.set_storage(number, |storage| {
                storage.paths = paths;
                storage.data = self.data.clone().filter(|_| number == 2);
            });
        }
        self.cluster.settle();
    }

    fn set(&mut self, number: usize, path: &str, state: PathState) {
        self.found.insert((number, path.into()), state);
    }

    fn redeploy(&mut self) {
        self.cluster.apply(vec![Change::RemoveService("db".into())]);
        self.settle();
        self.create("db", &["/data"], |_| {});
    }
}

fn missing(is_on_disk: bool) -> PathState {
    PathState::Missing {
        is_on_disk,
        parents: 1,
    }
}

fn unmounted() -> PathState {
    PathState::Unavailable("not mounted".into())
}

/// Something that happens, and a part of the reason for which the task then waits.
type Case = (fn(&mut Disks), &'static str);

#[test]
fn nothing_is_created_while_some_node_may_have_the_path() {
    let cases: [Case; 3] = [
        (
            |it| {
                it.set(3, "/data", PathState::Present);
                it.cluster.drain(&[3]);
            },
            "/data is on n0003",
        ),
        (
            |it| it.set(3, "/data", unmounted()),
            "on n0003, not mounted",
        ),
        (
            |it| it.cluster.set_liveness(3, NodeLiveness::Unknown),
            "waits for n0003 to look",
        ),
    ];
    for (event, reason) in cases {
        let mut disks = Disks::new();
        event(&mut disks);
        disks.create("db", &["/data"], |_| {});
        disks.settle();
        assert_eq!(disks.created, [], "{reason}");
        assert!(
            disks.cluster.pending_reason().contains(reason),
            "{}",
            disks.cluster.pending_reason()
        );
    }
}

/// The service `db` has its directory on the disk of the second node.
fn with_data() -> Disks {
    let mut disks = Disks::new();
    disks.set(1, "/data", unmounted());
    disks.set(2, "/data", missing(true));
    disks.create("db", &["/data"], |_| {});
    disks.settle();
    assert_eq!(disks.cluster.tasks_on("db", 2), 1);
    disks.set(1, "/data", missing(false));
    disks
}

#[test]
fn no_second_directory_stands_in_for_the_first() {
    let cases: [Case; 4] = [
        (|it| it.cluster.drain(&[2]), "on n0002"),
        (
            |it| {
                it.cluster.set_liveness(2, NodeLiveness::Down);
                it.redeploy();
            },
            "on n0002",
        ),
        (
            |it| {
                it.cluster.set_liveness(2, NodeLiveness::Down);
                it.settle();
                it.cluster.apply(vec![Change::RemoveNode("n0002".into())]);
            },
            "has been removed",
        ),
        (
            |it| {
                it.set(2, "/data", missing(true));
                it.settle();
                it.cluster.set_image("db", "two");
            },
            "is gone from n0002",
        ),
    ];
    for (event, reason) in cases {
        let mut disks = with_data();
        event(&mut disks);
        disks.settle();
        assert_eq!(disks.created, [(2, "/data".into())], "{reason}");
        assert!(
            disks.cluster.pending_reason().contains(reason),
            "{}",
            disks.cluster.pending_reason()
        );
    }
}

#[test]
fn known_data_that_has_gone_while_its_service_was_down_is_not_created_again() {
    let mut disks = with_data();
    disks
        .data
        .get_or_insert_default()
        .note("/data", None, None, true);
    disks.settle();
    disks
        .cluster
        .apply(vec![Change::RemoveService("db".into())]);
    disks.set(2, "/data", missing(true));
    disks.data = None;
    disks.settle();
    disks.create("db", &["/data"], |spec| {
        spec.labels.insert(STICKY_LABEL.into(), "true".into());
    });
    disks.settle();
    let reason = disks.cluster.pending_reason();
    assert!(reason.contains("`skep service accept-data db`"), "{reason}");
    assert_eq!(disks.created.len(), 1);
    disks.cluster.accept_data("db");
    disks.settle();
    assert_eq!(disks.created.len(), 2);
    assert_eq!(disks.cluster.tasks_on("db", 2), 1);
}

#[test]
fn an_older_node_creates_a_directory_again_that_was_deleted_with_its_service() {
    let mut disks = with_data();
    disks.redeploy();
    disks.set(2, "/data", missing(true));
    disks.settle();
    assert_eq!((disks.created.len(), disks.cluster.running("db")), (2, 1));
}

#[test]
fn services_with_anything_in_common_go_to_the_node_that_has_a_file_of_one() {
    for holder in 1..=3 {
        let mut disks = Disks::new();
        disks.set(holder, "/app.conf", PathState::Present);
        disks.create("a", &["files"], |_| {});
        disks.create("b", &["files", "/data/b"], |_| {});
        disks.create("c", &["/data", "/logs"], |_| {});
        disks.create("d", &["/logs", "/app.conf"], |_| {});
        disks.settle();
        assert_eq!(
            ["a", "b", "c", "d"].map(|it| disks.cluster.tasks_on(it, holder)),
            [1; 4]
        );
        assert_eq!(disks.created.len(), 3);
    }
}

#[test]
fn tasks_spread_where_each_node_has_the_path_or_gets_its_own() {
    let mut disks = Disks::new();
    (1..=3).for_each(|number| disks.set(number, "/etc/localtime", PathState::Present));
    disks.create("web", &["/etc/localtime"], |spec| spec.set_replicas(3));
    disks.create("logs", &["/logs"], global);
    disks.create("cache", &["/cache"], |spec| {
        spec.set_replicas(3);
        spec.labels.insert(STICKY_LABEL.into(), "false".into());
    });
    disks.settle();
    for name in ["web", "logs", "cache"] {
        assert_eq!(disks.cluster.per_node(name), [1; 3], "{name}");
    }
}

#[test]
fn a_directory_on_a_removed_node_is_made_anew_only_on_request() {
    let mut disks = with_data();
    disks.cluster.set_liveness(2, NodeLiveness::Down);
    disks.settle();
    disks
        .cluster
        .apply(vec![Change::RemoveNode("n0002".into())]);
    disks.settle();
    assert_eq!(disks.cluster.running("db"), 0);
    disks.cluster.accept_data("db");
    disks.settle();
    assert_eq!(disks.cluster.running("db"), 1);
}

#[test]
fn the_owners_scratch_directory_is_made_again_after_a_boot() {
    let mut disks = Disks::new();
    disks.set(2, "/tmp/transcode", PathState::Present);
    disks.create("films", &["/tmp/transcode"], |_| {});
    disks.settle();
    disks.set(2, "/tmp/transcode", missing(false));
    disks.settle();
    assert_eq!(disks.created, [(2, "/tmp/transcode".into())]);
}
