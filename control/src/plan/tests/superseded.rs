//! Tests of stopped tasks whose node has never reported to the present leader.

use super::*;
use skep_model::replication::{CopyReport, Mark, REPLICATE_LABEL, ReplicatedVolume};

fn mount(kind: &str, source: &str) -> Vec<Mount> {
    vec![Mount {
        kind: kind.into(),
        source: source.into(),
        target: "/data".into(),
        ..Mount::default()
    }]
}

fn pin_to(spec: &mut ServiceSpec, node: &str) {
    spec.task_template.placement =
        placement(|it| it.constraints = vec![format!("node.hostname=={node}")]);
}

fn make_sticky(spec: &mut ServiceSpec) {
    spec.labels.insert(STICKY_LABEL.into(), "true".into());
}

impl TestCluster {
    /// Simulates a new leader that has no report from the node `number`.
    fn lose_reports_of(&mut self, number: usize, liveness: NodeLiveness) {
        let id = NodeId(format!("n{number:04}"));
        for task in self.state.assignments_on(&id) {
            self.observed.remove(&task.id);
        }
        self.planner = Planner::default();
        self.set_liveness(number, liveness);
    }

    /// Gives the volume `data` an open primary on the node `number`.
    fn set_primary(&mut self, number: usize) {
        let name = format!("n{number:04}");
        let record = ReplicatedVolume {
            primary: NodeId(name.clone()),
            primary_name: name,
            ..ReplicatedVolume::default()
        };
        let mut copy = CopyReport {
            is_open: true,
            ..CopyReport::default()
        };
        copy.held.primary = Some(Mark::default());
        self.set_storage(number, |storage| {
            storage.copies = Some([("data".to_owned(), copy)].into());
        });
        let change = self.state.put_record("data", &record).unwrap();
        self.apply(Vec::from_iter(change));
    }

    /// Returns the node and the desired state of the service's only live task.
    fn only_task(&self, name: &str) -> (Option<&str>, TaskState) {
        let [task] = self.live(name)[..] else {
            panic!("{:?}", self.live(name));
        };
        (task.node.as_ref().map(NodeId::as_str), task.desired)
    }
}

#[test]
fn a_task_from_before_the_replication_does_not_hold_up_a_failover() {
    for earlier_mounts in [mount("bind", "/shop/data"), Vec::new()] {
        let mut cluster = TestCluster::new(1);
        cluster.create("db", 1, |spec| {
            spec.task_template.container_spec.mounts = earlier_mounts;
        });
        cluster.settle();
        cluster.set_primary(1);
        cluster.update("db", |spec| {
            spec.labels.insert(REPLICATE_LABEL.into(), String::new());
            spec.labels.insert(FENCE_LABEL.into(), "true".into());
            spec.task_template.container_spec.mounts = mount("volume", "data");
        });
        cluster.run_a_minute();
        cluster.join(2);
        cluster.lose_reports_of(1, NodeLiveness::Down);
        cluster.settle();
        assert_eq!(cluster.only_task("db"), (Some("n0001"), TaskState::Running));

        // The task with the volume may write until its lease has ended.
        cluster.set_primary(2);
        cluster.settle();
        assert_eq!(cluster.only_task("db"), (Some("n0002"), TaskState::Ready));

        cluster.now = cluster.now.plus(FAILOVER_DELAY_MS);
        cluster.settle();
        assert_eq!(cluster.only_task("db"), (Some("n0002"), TaskState::Running));
    }
}

#[test]
fn a_task_on_a_node_that_its_slot_has_left_does_not_hold_up_an_update() {
    for liveness in [NodeLiveness::Down, NodeLiveness::Unknown] {
        let mut cluster = TestCluster::new(2);
        cluster.create("db", 1, |spec| pin_to(spec, "n0001"));
        cluster.settle();
        cluster.update("db", |spec| pin_to(spec, "n0002"));
        cluster.run_a_minute();
        cluster.lose_reports_of(1, liveness);

        cluster.update("db", make_sticky);
        cluster.set_image("db", "two");
        for _ in 0..4 {
            cluster.plan();
            cluster.run_nodes();
            cluster.lose_reports_of(1, liveness);
        }
        assert_eq!(cluster.only_task("db"), (Some("n0002"), TaskState::Running));
        assert_eq!(cluster.images("db"), [("two".to_owned(), 1)].into());
    }
}

#[test]
fn a_successor_that_was_withdrawn_does_not_show_that_a_task_has_stopped() {
    // Only a start-first successor can have run before it was withdrawn.
    for has_run in [false, true] {
        let mut cluster = TestCluster::new(1);
        cluster.create("db", 1, make_sticky);
        cluster.settle();
        cluster.join(2);
        let first = cluster.live("db")[0].clone();
        let successor = |id: &str, desired| Assignment {
            id: id.into(),
            node: Some("n0002".into()),
            desired,
            born: 0,
            ..first.clone()
        };
        let withdrawn = successor("withdrawn", TaskState::Shutdown);
        cluster.apply(vec![Change::PutAssignment(withdrawn.clone().into())]);
        if has_run {
            cluster.report(&withdrawn, TaskState::Running);
        }
        cluster.report(&withdrawn, TaskState::Shutdown);

        // The first task's node is cut off just as that task is told to stop.
        let stop = Change::SetDesired {
            assignment: first.id.clone(),
            desired: TaskState::Shutdown,
        };
        let waiting = successor("waiting", TaskState::Ready);
        cluster.apply(vec![stop, Change::PutAssignment(waiting.into())]);
        cluster.lose_reports_of(1, NodeLiveness::Down);
        cluster.run_a_minute();
        assert_eq!(cluster.only_task("db"), (Some("n0002"), TaskState::Ready));

        cluster.set_liveness(1, NodeLiveness::Up);
        cluster.settle();
        assert_eq!(cluster.only_task("db"), (Some("n0002"), TaskState::Running));
    }
}
