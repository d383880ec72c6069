//! Benchmarks the complete engine with 5,000 nodes and 100,000 tasks: one leader, and simulated
//! nodes that run their assignments immediately and report them.

use crate::plan::{cpu_time_of, resident_mb};
use crate::report::{Budget, Report};
use skep_tests::FakeCluster;

const NODES: usize = 5_000;
const SERVICES: usize = 100;
const REPLICAS: u64 = 1_000;
/// Number of steps to average over.
const STEPS: u32 = 200;

pub(crate) fn measure(report: &mut Report) {
    let before_mb = resident_mb();
    let mut crowd = FakeCluster::new();
    let joins = cpu_time_of(|| crowd.join(NODES)) / NODES as u32;
    report.add_time(
        "engine: a node joins among 5,000, CPU",
        joins,
        None,
        Budget::None,
    );
    crowd.advance(20_000);
    let placing = cpu_time_of(|| {
        for number in 0..SERVICES {
            crowd.create_service(&format!("s{number}"), REPLICAS);
        }
        crowd.advance(20_000);
    });
    assert_eq!(crowd.placed_count() as u64, SERVICES as u64 * REPLICAS);
    let what = "engine: 100,000 tasks proposed, agreed upon, told to 5,000 nodes, CPU";
    report.add_time(what, placing, None, Budget::None);
    let mut reporters = 1;
    let reports = cpu_time_of(|| reporters = crowd.report_all().max(1));
    let what = "engine: a node's report of its 20 new tasks, CPU";
    report.add_time(what, reports / reporters as u32, None, Budget::None);
    crowd.advance(20_000);
    let memory = resident_mb() - before_mb;
    let what = "engine and crowd of it";
    report.add_row(what, "MB", memory, None, Budget::AtMost(200.0));
    let idle = cpu_time_of(|| (0..STEPS).for_each(|_| crowd.idle_step())) / STEPS;
    report.add_time(
        "engine: a step that nothing comes of, CPU",
        idle,
        None,
        Budget::None,
    );
    let report_time = cpu_time_of(|| {
        for number in 1..=STEPS as usize {
            crowd.report_delta(number);
        }
    });
    report.add_time(
        "engine: a node's report of one task, CPU",
        report_time / STEPS,
        None,
        Budget::None,
    );
    let bytes_before = crowd.info_bytes;
    let scaling = cpu_time_of(|| {
        crowd.scale("s0", REPLICAS + 1);
        crowd.advance(20_000);
    });
    let what = "engine: one more task, granted before 5,000 nodes, CPU";
    report.add_time(what, scaling, None, Budget::None);
    let sent_mb = (crowd.info_bytes - bytes_before) as f64 / 1e6;
    report.add_row("engine: the same, sent", "MB", sent_mb, None, Budget::None);
    let lost = cpu_time_of(|| {
        crowd.disconnect(9);
        crowd.advance(20_000);
        crowd.report_all();
        crowd.advance(20_000);
    });
    report.add_time(
        "engine: a node lost, its tasks elsewhere, CPU",
        lost,
        None,
        Budget::None,
    );
}
