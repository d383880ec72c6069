//! A seeded life of a shop that updates itself, in which a customer buys all the time.
//!
//! Two laws judge it. No sale that the till has confirmed is undone. No older image starts by itself on data that a
//! newer one has changed.

use super::*;
use skep_tests::generated::Random;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{env, thread};

const BOARDS_MAX: usize = 3;

/// `app` is updated, and `till` is a second application on the same database. Neither names it in `depends_on`.
const PROJECT: &str = r##"
x-skep-update: apply
x-server: &server
  image: busybox
  restart: always
  stop_signal: KILL
  deploy: {update_config: {monitor: 3s}}
  command: [sh, -ec, 'mkdir -p /www/cgi-bin; cd /www/cgi-bin; echo "$$CGI" >do; chmod +x do; exec httpd -f -h /www']
services:
  app: {<<: *server, image: IMAGE, pull_policy: every_5s, command: null, volumes: ['files:/files']}
  till:
    <<: *server
    ports: ['8080:80']
    environment:
      CGI: "#!/bin/sh\necho; wget -qO- http://db/cgi-bin/do?$$QUERY_STRING"
  db:
    <<: *server
    volumes: ['SOURCE:/data']
    environment:
      CGI: "#!/bin/sh\necho $$QUERY_STRING >>/data/rows; sync /data/rows /data; echo; echo stored"
volumes: {data: {}, files: {}}
"##;

/// Each image begins with this. It notes a start on the data of a newer one.
const LOOKS: &str = "[ $(cat /files/schema 2>/dev/null || echo 0) -le $VERSION ] || touch /files/too-old; sync /files";
const MIGRATES: &str = "echo $VERSION >/files/schema; sync /files/schema /files
    until wget -qO- http://db/cgi-bin/do?schema$VERSION | grep stored; do sleep 0.2; done";

#[derive(Clone, Copy, Debug)]
enum Step {
    Update(Image),
    /// The owner pins a version, and then returns to the tag, which has got a correction.
    Pin(Image),
    Replicate,
    AddBoard,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Image {
    migrates: bool,
    crashes: bool,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    None,
    AgentDies,
    PowerCut,
}

struct Life {
    shop: Publisher,
    random: Random,
    /// The source of the database's mount.
    source: String,
    is_replicated: bool,
    /// The boards that have joined.
    boards: usize,
    version: usize,
}

impl Image {
    const GOOD: Self = Self {
        migrates: false,
        crashes: false,
    };

    fn script(self) -> String {
        let migration = if self.migrates { MIGRATES } else { "true" };
        let end = if self.crashes {
            "exit 1"
        } else {
            "exec sleep 1d"
        };
        format!("{LOOKS}\n{migration}\n{end}")
    }
}

impl Life {
    fn begin(seed: usize) -> Self {
        let mut shop = Publisher::prepare(BOARDS_MAX, |board| board.use_disk(200));
        let directory = shop.boards[0].dir().join("sales");
        let source = match seed % 3 {
            0 => "data".to_owned(),
            1 => "./data".to_owned(),
            _ => directory.display().to_string(),
        };
        fs::create_dir(directory).unwrap();
        fs::create_dir(shop.laptop.path("shop/data")).unwrap();
        shop.open_registry(1, "busybox");
        shop.skep(&format!("load -q -i {}", sample("busybox").display()))
            .ok();
        let mut life = Self {
            shop,
            random: Random { state: seed as u64 },
            source,
            is_replicated: false,
            boards: 1,
            version: 0,
        };
        let image = life.shop.image.clone();
        life.publish(&image, Image::GOOD);
        life.deploy(&image).ok();
        life
    }

    fn publish(&mut self, name: &str, image: Image) {
        self.version += 1;
        self.shop
            .publish_as(name, &self.version.to_string(), &image.script());
    }

    fn deploy(&self, image: &str) -> CmdOutput {
        let mut project = PROJECT
            .replace("IMAGE", &format!("'{image}'"))
            .replace("SOURCE", &self.source);
        if self.is_replicated {
            project += "x-skep-replicate: {max-pause: 10s}\n";
        }
        self.shop.write("compose.yaml", &project);
        self.shop.skep("compose up -d --wait")
    }

    /// Deploys the tag with a good image, which also ends whatever an earlier failure has left.
    fn correct(&mut self) {
        let latest = self.shop.image.clone();
        self.publish(&latest, Image::GOOD);
        within(PATIENCE, "the correction is deployed", || {
            Some(self.deploy(&latest)).filter(|output| output.code == 0)
        });
    }

    fn take(&mut self, step: Step, fault: Fault) {
        let latest = self.shop.image.clone();
        match step {
            Step::Update(image) => self.update(image, fault),
            Step::Pin(image) => {
                let pinned = latest.replace(":latest", &format!(":{}", self.version + 1));
                self.publish(&pinned, image);
                let output = self.deploy(&pinned);
                assert_eq!(output.code != 0, image.crashes, "{output}");
                self.correct();
            }
            // A path outside the project cannot be replicated, and stays as it is.
            Step::Replicate => {
                self.is_replicated = true;
                self.deploy(&latest).ok();
            }
            Step::AddBoard if self.boards < BOARDS_MAX => {
                self.shop.boards.join(self.boards, "worker").ok();
                self.boards += 1;
            }
            Step::AddBoard => {}
        }
    }

    fn update(&mut self, image: Image, fault: Fault) {
        let history = "compose history --format '{{.Name}} {{.Description}}'";
        let before = self
            .shop
            .wait_for(history, |shown| shown.contains("deployed, current"));
        let latest = self.shop.image.clone();
        self.publish(&latest, image);
        let known: Vec<&str> = before
            .lines()
            .filter_map(|line| line.split(' ').next())
            .collect();
        self.shop.wait_for(history, |shown| {
            shown.lines().any(|line| {
                line.contains("update of") && !known.contains(&line.split(' ').next().unwrap())
            })
        });
        thread::sleep(Duration::from_millis(self.random.below(8_000) as u64));
        let board = self.random.below(self.boards);
        let board = &mut self.shop.boards[board];
        match fault {
            Fault::None => {}
            Fault::AgentDies => {
                board.kill_agent();
                board.start_agent();
            }
            Fault::PowerCut => {
                board.pull_plug();
                board.power_on();
            }
        }
        self.shop.wait_for("compose pull --dry-run app", |shown| {
            shown.contains("shop/app")
                && !shown.contains("being deployed")
                && !shown.contains("takes it back")
        });
        let settled = self.shop.wait_for(history, |shown| {
            shown.contains(", current") && !shown.contains("deploying, current")
        });
        if settled.contains("failed, current") {
            assert!(
                !matches!(fault, Fault::None),
                "the update was not taken back: {settled}"
            );
            self.shop.skep("compose pull app");
            self.correct();
        }
    }

    /// `ledger` has the sales that the till had confirmed before this.
    fn assert_laws(&self, ledger: &[String]) {
        let read = |service: &str, script: &str| {
            within(PATIENCE, &format!("{service} runs"), || {
                let output = self
                    .shop
                    .skep(&format!("compose exec -T {service} sh -c '{script}'"));
                (output.code == 0).then_some(output.out)
            })
        };
        let rows = read("db", "cat /data/rows");
        let lost: Vec<_> = ledger
            .iter()
            .filter(|sale| !rows.lines().any(|row| row == *sale))
            .collect();
        assert!(
            lost.is_empty(),
            "first law: {} of {} sales are gone: {lost:?}",
            lost.len(),
            ledger.len()
        );
        let app = read("app", "echo $VERSION; ls /files");
        assert!(
            !app.contains("too-old"),
            "second law: an older image has started on newer files"
        );
        let running: usize = app.lines().next().unwrap().parse().unwrap();
        let schemas = rows
            .lines()
            .filter_map(|row| row.strip_prefix("schema")?.parse::<usize>().ok());
        assert!(
            schemas.max() <= Some(running),
            "second law: version {running} runs on a newer database"
        );
    }
}

fn generate(random: &mut Random) -> (Step, Fault) {
    let image = Image {
        migrates: random.below(2) == 0,
        crashes: random.below(2) == 0,
    };
    let steps = [
        Step::Update(image),
        Step::Update(image),
        Step::Update(image),
        Step::Pin(image),
        Step::Replicate,
        Step::AddBoard,
    ];
    (
        random.pick(&steps),
        random.pick(&[Fault::None, Fault::None, Fault::AgentDies, Fault::PowerCut]),
    )
}

fn live(seed: usize, steps: &[(Step, Fault)]) {
    let mut life = Life::begin(seed);
    let lan = Arc::clone(life.shop.boards[0].lan());
    let till = format!("http://{}:8080/cgi-bin/do", life.shop.boards[0].address());
    let ledger = std::sync::Mutex::new(Vec::new());
    let is_closing = AtomicBool::new(false);
    let outcome = thread::scope(|scope| {
        scope.spawn(|| {
            for number in (0..).take_while(|_| !is_closing.load(Ordering::Relaxed)) {
                let sale = format!("sale{number}");
                if lan.get(&format!("{till}?{sale}")).out.contains("stored") {
                    ledger.lock().unwrap().push(sale);
                }
                thread::sleep(Duration::from_millis(150));
            }
        });
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            for (step, fault) in steps {
                println!("seed {seed}: {step:?} with {fault:?}");
                life.take(*step, *fault);
                let count = ledger.lock().unwrap().len();
                let confirmed = within(PATIENCE, "the customer buys again", || {
                    Some(ledger.lock().unwrap().clone()).filter(|ledger| ledger.len() > count)
                });
                life.assert_laws(&confirmed);
            }
        }));
        is_closing.store(true, Ordering::Relaxed);
        outcome
    });
    if let Err(panic) = outcome {
        let shown = life.shop.run(
            "exec 2>&1; set +e; skep status; skep compose history; skep stack ps --no-trunc shop",
        );
        println!(
            "seed {seed} has failed, and the fleet shows:\n{}",
            shown.out
        );
        resume_unwind(panic);
    }
}

#[test]
fn a_return_from_a_pinned_version_starts_no_older_image() {
    let migrating = Image {
        migrates: true,
        crashes: false,
    };
    live(0, &[(Step::Pin(migrating), Fault::None)]);
}

/// Six lives of six steps, all at once. `SKEP_FAULT_SEED` is the first one's seed, and `SKEP_LIVES` sets another
/// number of them.
#[test]
fn six_lives() {
    let first = env::var("SKEP_FAULT_SEED").map_or(0, |seed| seed.parse().unwrap());
    let count = env::var("SKEP_LIVES").map_or(6, |count| count.parse().unwrap());
    let failed: Vec<usize> = thread::scope(|scope| {
        let start = |seed: usize| {
            let mut random = Random {
                state: !(seed as u64),
            };
            let steps: Vec<_> = (0..6).map(|_| generate(&mut random)).collect();
            (seed, scope.spawn(move || live(seed, &steps)))
        };
        let lives: Vec<_> = (first..first + count).map(start).collect();
        lives
            .into_iter()
            .filter_map(|(seed, life)| life.join().err().map(|_| seed))
            .collect()
    });
    assert!(
        failed.is_empty(),
        "the lives with the seeds {failed:?} failed"
    );
}
