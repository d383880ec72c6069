//! Tests of the refusal of a release that would get no restore point.

use super::*;
use skep_model::replication::{Adoption, Origin, Position, REPLICATE_LABEL, ReplicatedVolume};

#[test]
fn a_release_lacks_a_point_while_the_primary_of_existing_data_is_being_made() {
    for (origin, is_adopted, has_data) in [
        (Origin::Empty, false, false),
        (Origin::Empty, true, true),
        (Origin::Directory, false, true),
        (Origin::Replica(Position::default()), false, true),
    ] {
        let mut cluster = TestCluster::new(1);
        cluster.create("db", 1, |spec| {
            spec.labels.insert(STACK_LABEL.into(), "shop".into());
            spec.labels.insert(REPLICATE_LABEL.into(), String::new());
            spec.task_template.container_spec.mounts.push(Mount {
                kind: "volume".into(),
                source: "data".into(),
                target: "/data".into(),
                ..Mount::default()
            });
        });
        let record = ReplicatedVolume {
            primary: "n0001".into(),
            primary_name: "n0001".into(),
            origin: Some(origin),
            ..ReplicatedVolume::default()
        };
        let change = cluster.state.put_record("data", &record).unwrap();
        cluster.apply(change.into_iter().collect());
        if is_adopted {
            let change = cluster.state.put_record("data", &Adoption::default());
            cluster.apply(change.unwrap().into_iter().collect());
        }
        let expected = has_data.then_some(
            "this release would have no restore point of volume data: its primary on n0001 is not available",
        );
        let reason = lacking_point(cluster.input(), "shop", &|_| false);
        assert_eq!(reason.as_deref(), expected, "{origin:?}, {is_adopted}");
    }
}
