//! Boards with cards, the owner's laptop, and the project `shop`, whose till has its sales in `/data`.

use crate::{CmdOutput, Lan, Laptop, Node, run, run_with_timeout, sample, within};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Covers a failure's detection, an election and a start on a busy machine.
pub const PATIENCE: Duration = Duration::from_secs(120);
pub const BACKUP: &str =
    "swarm backup --with-volumes --with-images --passphrase-file ../passphrase -o ../site.backup";
pub const RESTORE: &str = "backup restore --passphrase-file ../passphrase ../site.backup";

/// The kind of mount that has the sales.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Place {
    NamedVolume,
    /// A volume without a name, as an image declares it.
    AnonymousVolume,
    /// `./data`, which the laptop's deploy makes a volume.
    ProjectDirectory,
    /// `/srv/shop/data` of the board.
    BoundPath,
}

/// What a release does to the sales when it starts.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Migration {
    None,
    /// It deletes the first sale, and crashes.
    Crashing,
    /// It deletes the first sale, and serves.
    Silent,
}

/// The content of `compose.yaml`.
#[derive(Clone, Debug)]
pub struct Project {
    pub service: String,
    pub place: Place,
    /// The name of the volume or the directory.
    pub directory: String,
    pub is_replicated: bool,
    pub release: usize,
    pub migration: Migration,
    /// More mounts and labels of the till, each with a comma before it.
    pub mounts: String,
    pub labels: String,
}

impl Project {
    fn to_yaml(&self) -> String {
        let directory = &self.directory;
        let source = match self.place {
            Place::NamedVolume => format!("{directory}:"),
            Place::AnonymousVolume => String::new(),
            Place::ProjectDirectory => format!("./{directory}:"),
            Place::BoundPath => format!("/srv/shop/{directory}:"),
        };
        let migration = match self.migration {
            Migration::None => "true",
            Migration::Crashing => "sed -i 1d /data/sales; sync /data/sales; exit 1",
            Migration::Silent => "sed -i 1d /data/sales",
        };
        let mut yaml = format!(
            "services:
  {}:
    image: busybox
    command: [sh, -c, '{migration}; exec sleep 1d']
    environment: [RELEASE={}]
    stop_signal: KILL
    restart: always
    volumes: ['{source}/data'{}]
    deploy:
      update_config: {{monitor: 2s}}
      labels: [owner=test{}]
",
            self.service, self.release, self.mounts, self.labels
        );
        if self.place == Place::NamedVolume {
            yaml += &format!("volumes: {{{directory}: {{}}}}\n");
        }
        if self.is_replicated {
            yaml += "x-skep-replicate: {max-pause: 10s, failover: manual}\n";
        }
        yaml
    }
}

pub struct Shop {
    /// All are managers.
    pub boards: Vec<Node>,
    pub laptop: Laptop,
    pub project: Project,
    /// The sales that the till has confirmed.
    pub ledger: Vec<usize>,
    /// New boards have their volumes and `/srv/shop` on a second disk.
    pub has_ssd: bool,
    pub card_megabytes: u64,
    lan: Arc<Lan>,
    last_sale: usize,
    boards_bought: usize,
}

pub fn text(output: &CmdOutput) -> String {
    format!("{}{}", output.out, output.err)
}

/// Returns the first command between backticks that contains `part`.
#[track_caller]
pub fn printed_command(printed: &str, part: &str) -> String {
    let mut quoted = printed.split('`').skip(1).step_by(2);
    let command = quoted.find(|command| command.contains(part));
    command
        .unwrap_or_else(|| panic!("skep printed no command with {part:?}: {printed}"))
        .to_owned()
}

/// Gives a board's next boot a `/srv` of its own, and perhaps its SSD.
pub fn mount_disks(board: &mut Node, has_ssd: bool) {
    let card = board.data_dir().display().to_string();
    let mut mounts = format!("mkdir -p {card}/srv/shop && mount --bind {card}/srv /srv");
    if has_ssd {
        mounts += &format!(
            " && mkdir -p {card}/ssd/shop {card}/ssd/volumes {card}/volumes \
             && mount --bind {card}/ssd/shop /srv/shop && mount --bind {card}/ssd/volumes {card}/volumes"
        );
    }
    board.set_private_mounts(&mounts);
}

impl Shop {
    /// Returns a shop whose till has made its first sales.
    pub fn open(boards: usize, place: Place, is_replicated: bool) -> Self {
        let mut shop = Self::prepare(place, is_replicated);
        shop.start(boards);
        shop
    }

    pub fn prepare(place: Place, is_replicated: bool) -> Self {
        let lan = Arc::new(Lan::new());
        let laptop = Laptop::new(&lan);
        fs::create_dir_all(laptop.path("shop")).unwrap();
        fs::create_dir_all(laptop.path("bin")).unwrap();
        std::os::unix::fs::symlink(laptop.node.binary(), laptop.path("bin/skep")).unwrap();
        fs::write(laptop.path("passphrase"), "correct horse\n").unwrap();
        Self {
            boards: Vec::new(),
            laptop,
            project: Project {
                service: "till".into(),
                place,
                directory: "data".into(),
                is_replicated,
                release: 1,
                migration: Migration::None,
                mounts: String::new(),
                labels: String::new(),
            },
            ledger: Vec::new(),
            has_ssd: false,
            card_megabytes: 200,
            lan,
            last_sale: 0,
            boards_bought: 0,
        }
    }

    pub fn start(&mut self, boards: usize) {
        (0..boards).for_each(|_| self.add_board());
        self.skep(&format!("load -q -i {}", sample("busybox").display()))
            .ok();
        self.deploy().ok();
        self.sell(3);
    }

    /// Switches a new board on. It joins the others, or founds a swarm with a new key for the laptop.
    pub fn add_board(&mut self) {
        self.boards_bought += 1;
        let hostname = format!("board{}", self.boards_bought);
        let mut board = Node::prepare(&self.lan, &hostname);
        board.use_disk(self.card_megabytes);
        mount_disks(&mut board, self.has_ssd);
        board.boot();
        if let Some(manager) = self.boards.first() {
            let token = self.retry("swarm join-token -q manager");
            let address = format!("{}:2377", manager.address());
            board
                .skep(&["swarm", "join", "--token", token.ok(), &address])
                .ok();
        } else {
            board.skep(&["swarm", "init"]).ok();
            drop(fs::remove_dir_all(self.laptop.path("config")));
            drop(fs::remove_file(self.laptop.path("admin.access")));
            self.laptop.add_key(&board, "admin");
        }
        self.boards.push(board);
        self.wait_for_boards();
    }

    pub fn wait_for_boards(&self) {
        within(PATIENCE, "every board is a ready manager", || {
            let listed = self.skep("node ls --format {{.Status}}:{{.ManagerStatus}}");
            let is_ready = |line: &&&str| matches!(**line, "Ready:Leader" | "Ready:Reachable");
            (listed.lines().iter().filter(is_ready).count() == self.boards.len()).then_some(())
        });
    }

    /// Returns a shell in the project's directory on the laptop.
    pub fn shell(&self, script: &str) -> Command {
        let path = std::env::var("PATH").unwrap();
        let mut command = self.laptop.node.in_netns(&["sh", "-ec", script]);
        command
            .current_dir(self.laptop.path("shop"))
            .env(
                "PATH",
                format!("{}:{path}", self.laptop.path("bin").display()),
            )
            .env("SKEP_HOST", "skep://admin")
            .env("SKEP_CONFIG", self.laptop.path("config"))
            .env("DOCKER_CONFIG", self.laptop.path("docker"))
            .env(
                "DOCKER_HOST",
                format!("unix://{}", self.laptop.path("no-docker.sock").display()),
            );
        command
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> CmdOutput {
        run_with_timeout(PATIENCE * 2, &mut self.shell(script))
    }

    #[track_caller]
    pub fn skep(&self, line: &str) -> CmdOutput {
        self.run(&format!("exec skep {line}"))
    }

    /// Repeats a command until it succeeds.
    #[track_caller]
    pub fn retry(&self, line: &str) -> CmdOutput {
        within(PATIENCE, &format!("`skep {line}` succeeds"), || {
            Some(self.skep(line)).filter(|output| output.code == 0)
        })
    }

    #[track_caller]
    pub fn wait_for_text(&self, line: &str, expected: &str) -> String {
        within(PATIENCE, &format!("`{line}` shows {expected:?}"), || {
            Some(text(&self.skep(line))).filter(|shown| shown.contains(expected))
        })
    }

    /// Writes the project's files, and returns the command that deploys them.
    pub fn edit(&self) -> &'static str {
        if self.project.place == Place::ProjectDirectory {
            fs::create_dir_all(self.laptop.path("shop").join(&self.project.directory)).unwrap();
        }
        let file = self.laptop.path("shop/compose.yaml");
        fs::write(file, self.project.to_yaml()).unwrap();
        "compose up --wait --remove-orphans"
    }

    /// Writes the project's `compose.override.yaml`.
    pub fn override_with(&self, yaml: &str) {
        fs::write(self.laptop.path("shop/compose.override.yaml"), yaml).unwrap();
    }

    #[track_caller]
    pub fn deploy(&self) -> CmdOutput {
        self.skep(self.edit())
    }

    /// Deploys a new release, and leaves the files as they were before it.
    #[track_caller]
    pub fn release(&mut self, migration: Migration) -> CmdOutput {
        let before = self.project.clone();
        self.project.release += 1;
        self.project.migration = migration;
        let output = self.deploy();
        if migration != Migration::None {
            self.project = before;
            self.edit();
        }
        output
    }

    /// Makes the image `till:NUMBER`, which runs `script` before its command.
    pub fn make_image(&self, number: usize, script: &str) {
        let entrypoint = serde_json::json!(["sh", "-c", format!("{script}; exec \"$@\""), "sh"]);
        let change = format!("ENTRYPOINT {entrypoint}");
        let tag = format!("till:{number}");
        let board = self.boards.iter().find(|board| board.has_agent()).unwrap();
        board
            .skep(&["create", "--name", "mould", "busybox", "true"])
            .ok();
        board.skep(&["commit", "-c", &change, "mould", &tag]).ok();
        board.skep(&["rm", "mould"]).ok();
    }

    /// Deploys such an image, with more `keys` for the till.
    #[track_caller]
    pub fn release_image(&self, number: usize, script: &str, keys: &str) -> CmdOutput {
        self.make_image(number, script);
        let service = &self.project.service;
        self.override_with(&format!(
            "services:\n  {service}:\n    image: till:{number}\n    {keys}\n"
        ));
        self.deploy()
    }

    /// Returns the board and the ID of each container that runs for the project.
    fn tills(&self) -> Vec<(usize, String)> {
        let filter = "label=com.docker.stack.namespace=shop";
        let mut found = Vec::new();
        for (number, board) in self.boards.iter().enumerate() {
            if board.has_agent() {
                let listed = board.skep(&["ps", "-q", "-f", filter]);
                found.extend(listed.lines().iter().map(|id| (number, (*id).to_owned())));
            }
        }
        found
    }

    /// Returns the number of the board on which the till runs.
    pub fn till_board(&self) -> usize {
        let (number, _) = within(PATIENCE, "the till runs", || self.tills().pop());
        number
    }

    /// Like `till_board`, if a till runs now.
    pub fn try_till_board(&self) -> Option<usize> {
        self.tills().pop().map(|(number, _)| number)
    }

    /// Destroys a node, removes it from the swarm, and returns the output of `node rm`.
    pub fn remove_dead_board(&mut self, number: usize) -> String {
        let hostname = self.lose_board(number);
        self.remove_node(&hostname)
    }

    /// Destroys a node, waits until the leader lists it as `Down`, and returns its hostname.
    pub fn lose_board(&mut self, number: usize) -> String {
        let dead = self.boards.remove(number);
        let hostname = dead.hostname().to_owned();
        println!("  {hostname} dies");
        drop(dead);
        if let [survivor] = &self.boards[..] {
            survivor
                .skep(&["swarm", "init", "--force-new-cluster"])
                .ok();
        }
        if !self.boards.is_empty() {
            let listing = "node ls --format {{.Hostname}}:{{.Status}}";
            self.wait_for_text(listing, &format!("{hostname}:Down"));
        }
        hostname
    }

    /// Returns what `node rm` has printed.
    pub fn remove_node(&self, hostname: &str) -> String {
        self.retry(&format!("node demote {hostname}"));
        text(&self.retry(&format!("node rm --force {hostname}")))
    }

    /// Runs a script in the till, if one runs.
    pub fn try_in_till(&self, script: &str) -> Option<String> {
        let (number, id) = self.tills().pop()?;
        let output = self.boards[number].skep(&["exec", &id, "sh", "-ec", script]);
        (output.code == 0).then_some(output.out)
    }

    #[track_caller]
    pub fn in_till(&self, script: &str) -> String {
        within(PATIENCE, &format!("the till runs {script}"), || {
            self.try_in_till(script)
        })
    }

    /// Returns the sales that a running till has.
    pub fn try_sales(&self) -> Option<Vec<usize>> {
        let sales = self.try_in_till("[ ! -e /data/sales ] || cat /data/sales")?;
        Some(sales.lines().map(|line| line.parse().unwrap()).collect())
    }

    #[track_caller]
    pub fn sales(&self) -> Vec<usize> {
        within(PATIENCE, "the till opens", || self.try_sales())
    }

    #[track_caller]
    pub fn assert_every_sale(&self) {
        assert_eq!(self.sales(), self.ledger, "the till, and the ledger");
    }

    #[track_caller]
    pub fn sell(&mut self, count: usize) {
        for _ in 0..count {
            self.last_sale += 1;
            let sale = self.last_sale;
            self.in_till(&format!(
                "grep -qx {sale} /data/sales || echo {sale} >>/data/sales; sync /data/sales /data"
            ));
            self.ledger.push(sale);
        }
    }

    /// Returns the name of the till's volume.
    pub fn volume(&self) -> String {
        let (number, id) = within(PATIENCE, "the till runs", || self.tills().pop());
        let format = "{{range .Mounts}}{{if eq .Destination \"/data\"}}{{or (index . \"Name\") \"\"}}{{end}}{{end}}";
        let inspected = self.boards[number].skep(&["inspect", "-f", format, &id]);
        inspected.ok().to_owned()
    }

    /// Waits until a replica has every sale.
    pub fn sync(&self) {
        let volume = self.volume();
        within(PATIENCE, "the volume has a replica", || {
            let copies = self.skep(&format!("volume ps {volume} --format {{{{.State}}}}"));
            (copies.lines() == ["Ready"; 2]).then_some(())
        });
        self.retry(&format!("volume sync {volume}"));
    }

    /// Returns a path on a board's card.
    pub fn on_card(&self, board: usize, path: &str) -> PathBuf {
        self.boards[board].data_dir().join(path)
    }

    /// Leaves about `megabytes` free on a board's card, until `free_disk`.
    pub fn leave_room(&self, board: usize, megabytes: u64) {
        let spare = self.on_card(board, "spare");
        let size = format!("{megabytes}M");
        run(Command::new("fallocate").args(["-l", &size]).arg(&spare)).ok();
        self.boards[board].fill_disk();
        fs::File::create(&spare).unwrap();
        run(Command::new("sync").arg("-f").arg(&spare)).ok();
    }

    /// Boots a board from an empty card. It keeps its address.
    pub fn flash(&mut self, board: usize) {
        let board = &mut self.boards[board];
        board.pull_plug();
        run(Command::new("find")
            .arg(board.data_dir())
            .args(["-mindepth", "1", "-delete"]))
        .ok();
        board.power_on();
    }

    /// Reboots a board by its plug.
    pub fn cut_power(&mut self, board: usize) {
        self.boards[board].pull_plug();
        self.boards[board].power_on();
    }
}
