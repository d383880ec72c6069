//! Seeded sequences of verbs, edits and moved tags.

use super::pair::Pair;
use skep_tests::generated::Random;

const STEPS: usize = 30;
const SERVICES: [&str; 3] = ["db", "web", "worker"];
/// Each takes a service, or none.
const VERBS: [&str; 13] = [
    "up -d",
    "up -d",
    "up -d",
    "up -d --no-deps",
    "up -d --force-recreate",
    "up -d --pull always",
    "pull",
    "stop",
    "start",
    "restart",
    "kill",
    "rm -f",
    "down",
];

fn project(settings: [usize; 3]) -> String {
    let [db, web, worker] = settings;
    format!(
        "services:
  db: {{IMAGE(db), IDLE, environment: [SETTING={db}], volumes: ['data:/data']}}
  web: {{IMAGE(app), IDLE, environment: [SETTING={web}], depends_on: [db], ports: ['8080:80']}}
  worker: {{IMAGE(app), IDLE, environment: [SETTING={worker}]}}
volumes: {{data: }}"
    )
}

fn live(boards: usize, seed: u64) {
    let mut random = Random { state: seed };
    let mut pair = Pair::new(boards);
    let mut settings = [0; 3];
    pair.write("compose.yaml", &project(settings));
    pair.agree(&["up -d"]);
    for step in 1..=STEPS {
        match random.below(8) {
            0 => pair.move_tag(random.pick(&["app", "db"])),
            1 => {
                settings[random.below(3)] = step;
                pair.write("compose.yaml", &project(settings));
            }
            2 => pair.agree(&[&format!("exec -T db touch /data/{step}")]),
            3 | 4 => pair.agree(&[random.pick(&VERBS)]),
            _ => pair.agree(&[&format!(
                "{} {}",
                random.pick(&VERBS),
                random.pick(&SERVICES)
            )]),
        }
    }
    pair.agree(&["up -d"]);
}

/// `SKEP_FAULT_SEED` chooses other sequences.
fn first_seed() -> u64 {
    std::env::var("SKEP_FAULT_SEED").map_or(0, |seed| seed.parse().expect("a seed is a number"))
}

#[test]
fn on_one_board() {
    live(1, first_seed());
}

#[test]
fn on_three_boards() {
    live(3, first_seed() + 1);
}
