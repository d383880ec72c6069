//! Measures the agents' memory over 500 deploys. Swarm cannot do this work: each deploy has a new
//! image that only one node was given.

use crate::process::anonymous;
use crate::report::{Budget, Report};
use skep_tests::soak::Soak;
use std::time::Duration;

const ROUNDS: usize = 125;
/// Time for the agents to return their free memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);

pub(crate) fn measure(report: &mut Report) {
    let mut soak = Soak::start();
    for reading in 1..=4 {
        soak.repeat(Soak::deploy, ROUNDS);
        std::thread::sleep(SETTLE_TIME);
        for (number, role, max) in [(0, "manager", 8.0), (1, "worker", 4.0)] {
            let what = format!("{role} after {} deploys", reading * ROUNDS);
            let memory = anonymous(soak.cluster[number].agent_pid());
            report.add_row(&what, "MiB anonymous", memory, None, Budget::AtMost(max));
            let heap = soak.heap_bytes(number) as f64 / f64::from(1 << 20);
            report.add_row(&what, "MiB allocated", heap, None, Budget::None);
        }
    }
}
