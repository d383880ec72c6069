//! Measures the time from the first start of five provisioned agents until all serve their bundle.

use crate::report::{Budget, Report, median};
use skep_tests::{Fleet, Lan, Node, until};
use std::sync::Arc;
use std::time::{Duration, Instant};

const ROUNDS: usize = 3;

pub(crate) fn measure(report: &mut Report) {
    let fleet = Fleet::with_web_bundle();
    let times = (0..ROUNDS).map(|_| time_to_serve(&fleet)).collect();
    let label = "five provisioned agents start -> each serves the bundle";
    report.add_time(label, median(times), None, Budget::None);
}

fn time_to_serve(fleet: &Fleet) -> Duration {
    let lan = Arc::new(Lan::new());
    let roles = ["member", "member", "member", "member", "founder"];
    let mut nodes = roles.map(|role| fleet.flash(&lan, role));
    let start = Instant::now();
    nodes.iter_mut().for_each(Node::spawn_agent);
    for node in &nodes {
        until("the page is served", || {
            (node.http_get(8000).code == 0).then_some(())
        });
    }
    start.elapsed()
}
