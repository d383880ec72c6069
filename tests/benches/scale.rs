//! Benchmarks the complete engine with 5,000 nodes and 100,000 tasks: one leader, and simulated
//! nodes that run their assignments immediately and report them.

use crate::plan::{resident_mb, timed};
use crate::report::{Budget, Report};
use skep_tests::Crowd;

const NODES: usize = 5_000;
const SERVICES: usize = 100;
const REPLICAS: u64 = 1_000;
/// Number of steps to average over.
const STEPS: u32 = 200;

pub(crate) fn measure(report: &mut Report) {
    let before_mb = resident_mb();
    let mut crowd = Crowd::new();
    let joins = timed(|| crowd.join(NODES)) / NODES as u32;
    report.time(
        "engine: a node joins among 5,000, CPU",
        joins,
        None,
        Budget::None,
    );
    crowd.rest(20_000);
    let placing = timed(|| {
        for number in 0..SERVICES {
            crowd.serve(&format!("s{number}"), REPLICAS);
        }
        crowd.rest(20_000);
    });
    assert_eq!(crowd.placed() as u64, SERVICES as u64 * REPLICAS);
    let what = "engine: 100,000 tasks proposed, agreed upon, told to 5,000 nodes, CPU";
    report.time(what, placing, None, Budget::None);
    let mut reporters = 1;
    let reports = timed(|| reporters = crowd.report_all().max(1));
    let what = "engine: a node's report of its 20 new tasks, CPU";
    report.time(what, reports / reporters as u32, None, Budget::None);
    crowd.rest(20_000);
    let memory = resident_mb() - before_mb;
    let what = "engine and crowd of it";
    report.row(what, "MB", memory, None, Budget::AtMost(200.0));
    let idle = timed(|| (0..STEPS).for_each(|_| crowd.idle())) / STEPS;
    report.time(
        "engine: a step that nothing comes of, CPU",
        idle,
        None,
        Budget::None,
    );
    let news = timed(|| {
        for number in 1..=STEPS as usize {
            crowd.report_news(number);
        }
    });
    report.time(
        "engine: a node's report of one task, CPU",
        news / STEPS,
        None,
        Budget::None,
    );
    let lost = timed(|| {
        crowd.lose(9);
        crowd.rest(20_000);
        crowd.report_all();
        crowd.rest(20_000);
    });
    report.time(
        "engine: a node lost, its tasks elsewhere, CPU",
        lost,
        None,
        Budget::None,
    );
}
