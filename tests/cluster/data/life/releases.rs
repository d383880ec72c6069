//! The steps in which the owner deploys, rolls back and tidies up.

use super::naming::names_as_exception;
use super::*;

const UP: &str = "skep compose up --wait --remove-orphans";

fn with_name(script: &str) -> String {
    script.replace("skep compose ", "skep compose -p shop ")
}

impl Life {
    pub(super) fn new_name(&mut self, stem: &str) -> String {
        self.names += 1;
        format!("{stem}{}", self.names)
    }

    pub(super) fn deploy_release(&mut self) {
        self.shop.project.release += 1;
        self.deploy();
    }

    pub(super) fn deploy(&mut self) {
        self.write_compose_files(&self.checkout());
        self.deploy_with(UP);
    }

    /// Deploys the project, and follows the advice of a refusal.
    fn deploy_with(&mut self, script: &str) {
        let may_fail = self.fault.is_some();
        let mut output = self.attempt(script, true);
        let mut script = script.to_owned();
        within(PATIENCE * 2, "the deploy succeeds", || {
            if output.code == 0 {
                return Some(());
            }
            if output.err.contains("is another application") {
                // Its only service has another name than in the checkout that has deployed last.
                script = with_name(&script);
            } else if output.err.contains("would start on") {
                self.follow_advice(&output.err);
            } else {
                assert!(may_fail, "{output}");
            }
            output = self.run(&script);
            None
        });
    }

    fn follow_advice(&mut self, refusal: &str) {
        if let Some((_, rest)) = refusal.split_once("first stop service ") {
            let service = rest.split(' ').next().unwrap();
            self.retry(&format!("skep service scale {service}=0"));
        }
        let verb = if refusal.contains("older data") {
            "volume rm"
        } else {
            "volume import"
        };
        self.run(&printed_command(refusal, verb)).ok();
    }

    pub(super) fn deploy_and_roll_back(&mut self) {
        let fault = self.fault.take();
        // A rollback of a rename is a rename too, which the other steps cover.
        self.deploy_release();
        let before = self.shop.project.clone();
        // A release that equals an earlier one takes that number, so the highest may be another.
        let listed = self
            .shop
            .retry("stack history shop --format {{.Revision}}:{{.Current}}");
        let mut lines = listed.lines().into_iter();
        let revision = lines.find_map(|line| line.strip_suffix(":*")).unwrap();
        self.deploy_release();
        self.fault = fault;
        self.insist(&format!("skep stack rollback shop {revision}"));
        self.shop.project = before;
    }

    pub(super) fn rename_directory(&mut self) {
        // The owner moves a directory of the board by hand, and an anonymous volume has no name.
        let is_volume = match self.shop.project.place {
            Place::NamedVolume => true,
            Place::ProjectDirectory => self.plan.directory_on_board.is_none(),
            Place::AnonymousVolume | Place::BoundPath => false,
        };
        if is_volume {
            self.shop.project.directory = self.new_name("data");
        }
        self.deploy_release();
    }

    pub(super) fn adopt(&mut self) {
        if self.plan.is_portable() {
            let project = &mut self.shop.project;
            project.is_replicated = true;
            if project.place == Place::BoundPath {
                project.place = Place::ProjectDirectory;
            }
        }
        self.deploy();
    }

    /// A fault may have delayed an adoption, and a release gets no restore point until that is done.
    fn wait_for_primaries(&self) {
        within(PATIENCE, "each primary is ready", || {
            let copies = self.shop.retry("volume ps --format {{.Role}}:{{.State}}");
            let is_settled =
                |copy: &&str| !copy.starts_with("primary:") || *copy == "primary:Ready";
            copies.lines().iter().all(is_settled).then_some(())
        });
    }

    /// Deploys an image that runs `script` and crashes, and returns its name and what skep has printed.
    fn release_bad_image(&mut self, script: &str) -> (String, String) {
        self.wait_for_primaries();
        self.names += 1;
        let image = format!("till:{}", self.names);
        self.shop.make_image(self.names, "true");
        self.write_compose_files(&self.checkout());
        let file = self.checkout().join("compose.yaml");
        let yaml = fs::read_to_string(&file).unwrap();
        // The project has an entrypoint of its own, so the command stands in for the image's program.
        let yaml = yaml.replace("'true; exec", &format!("'{script}; exit 1; exec"));
        fs::write(
            file,
            yaml.replace("image: busybox", &format!("image: {image}")),
        )
        .unwrap();
        // With another image than in the second checkout, the project would pass for another application.
        let printed = self.run(&with_name(UP)).fails().to_owned();
        self.write_compose_files(&self.checkout());
        (image, printed)
    }

    /// The end of the step finds every sale.
    pub(super) fn release_crashing_image(&mut self) {
        let (_, printed) = self.release_bad_image("true");
        assert!(printed.contains("was rolled back"), "{printed}");
    }

    pub(super) fn release_migrating_image(&mut self) {
        let (image, printed) = self.release_bad_image("sed -i 1d /data/sales; sync /data/sales");
        let service = &self.shop.project.service;
        let spec = self.shop.retry(&format!(
            "service inspect shop_{service} -f {{{{.Spec.TaskTemplate.ContainerSpec.Image}}}}"
        ));
        assert!(
            spec.out.starts_with(&image),
            "the older image meets changed data: {printed}"
        );
        self.return_with_data(&printed);
    }

    pub(super) fn migrate_badly(&mut self) {
        self.wait_for_primaries();
        let before = self.shop.project.clone();
        self.shop.project.release += 1;
        self.shop.project.migration = Migration::Crashing;
        self.write_compose_files(&self.checkout());
        let mut printed = String::new();
        // Each attempt changes the data, so the fault meets the way back.
        for _ in 0..=self.random.below(2) {
            printed = self.run(UP).fails().to_owned();
        }
        self.shop.project = before;
        self.write_compose_files(&self.checkout());
        assert!(printed.contains("The data stays as it is"), "{printed}");
        self.return_with_data(&printed);
    }

    /// Follows the advice that a failed release has printed.
    fn return_with_data(&mut self, printed: &str) {
        // A volume stays replicated after the restore of a backup from before its adoption.
        if !self.shop.project.is_replicated && printed.contains("backup restore") {
            return self.restore(&printed_command(printed, "backup restore"));
        }
        let script = format!("{} --force", printed_command(printed, "--with-data"));
        let had_fault = self.fault.is_some();
        if self.attempt(&script, false).code != 0 {
            assert!(had_fault, "{script} failed");
            self.retry(&script);
        }
    }

    pub(super) fn deploy_second_checkout(&mut self) {
        self.shop.project.release += 1;
        self.make_second_checkout();
        let script = format!("cd ../second/shop; {UP}");
        if self.plan.directory_on_board.is_none() {
            return self.deploy_with(&script);
        }
        // The laptop's directories are not the board's, so skep may refuse them.
        if self.run(&script).code == 0 {
            self.shop.assert_every_sale();
        }
        self.assert_nothing_destroyed();
        self.deploy();
    }

    /// Prunes every board, and returns what that has printed.
    pub(super) fn prune(&mut self) -> String {
        let mut printed = String::new();
        for board in 0..self.shop.boards.len() {
            let host = self.shop.boards[board].host();
            for verb in ["system prune -f --volumes", "volume prune -f -a"] {
                printed += &text(&self.retry(&format!("skep -H {host} {verb}")));
            }
        }
        self.assert_nothing_destroyed();
        printed
    }

    pub(super) fn take_down(&mut self) {
        self.write_compose_files(&self.checkout());
        self.insist("skep compose down");
    }

    pub(super) fn prune_while_down(&mut self) {
        let volumes = self.till().volumes();
        self.take_down();
        let printed = self.prune();
        // A line with only a volume's name lists it as deleted.
        let is_deleted = |volume: &String| printed.lines().any(|line| line.trim() == volume);
        if volumes.iter().any(is_deleted) {
            self.restore("skep backup restore --force FILE");
        } else {
            self.deploy();
        }
    }

    /// Moves the directory of the sales away while the project is down, and back once skep names it.
    pub(super) fn move_directory_away(&mut self) {
        let path = match (self.shop.project.place, self.plan.directory_on_board) {
            (Place::BoundPath, _) => format!("{}/data", plan::DISK),
            (Place::ProjectDirectory, Some(directory)) => format!("{directory}/data"),
            _ => return self.deploy_release(),
        };
        self.take_down();
        let directory = self.on_board(self.home, &path);
        let moved = directory.with_extension("moved");
        fs::rename(&directory, &moved).unwrap();
        let deploy = Background::start(&mut self.shell("skep compose up -d"));
        within(PATIENCE, "skep names the missing directory", || {
            assert_eq!(self.shop.try_sales(), None, "the till opens without {path}");
            let shown = deploy.output() + &text(&self.shop.skep("status"));
            names_as_exception(&shown, &path).then_some(())
        });
        drop(deploy);
        fs::rename(&moved, &directory).unwrap();
        self.deploy();
    }
}
