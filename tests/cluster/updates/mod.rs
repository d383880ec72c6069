//! Automatic updates, with Debian's registry and PostgreSQL.

mod applying;
mod checking;
mod isolation;
mod life;

use crate::health::alerts::Receiver;
use skep_tests::shop::{PATIENCE, text};
use skep_tests::{Background, Cluster, CmdOutput, Laptop, Node, run_with_timeout, sample, within};
use std::fs;
use std::sync::Arc;

/// An htpasswd entry for the user `ann` with [`PASSWORD`].
const HTPASSWD: &str = "ann:$2b$05$abcdefghijklmnopqrstuuz6NKafh6mWYvWiOmb1Fflr.sOKOP87u\n";
const PASSWORD: &str = "not-in-any-log";

/// Boards, a webhook, and the owner's laptop with the project `shop` and a registry that needs a login.
struct Publisher {
    boards: Cluster,
    laptop: Laptop,
    webhook: Arc<Receiver>,
    registry: Option<Background>,
    /// The name of the image that is published.
    image: String,
}

impl Publisher {
    /// `base` is the sample from which the published images are made.
    fn start(managers: usize, base: &str) -> Self {
        Self::start_with(managers, base, |_| {})
    }

    /// `prepare` changes each board while it is off.
    fn start_with(managers: usize, base: &str, prepare: fn(&mut Node)) -> Self {
        let mut publisher = Self::prepare(managers, prepare);
        publisher.open_registry(managers, base);
        publisher
    }

    /// The first board founds the fleet, and the others have not joined it.
    fn prepare(count: usize, prepare: fn(&mut Node)) -> Self {
        let mut boards = Cluster::unjoined(count);
        let laptop = Laptop::new(boards[0].lan());
        let host = format!("{}:5000", laptop.node.address());
        for number in 0..count {
            boards[number].set_flags(&["--insecure-registry", &host]);
            boards[number].power_off();
            prepare(&mut boards[number]);
            boards[number].power_on();
        }
        boards.init();

        laptop.add_key(&boards[0], "admin");
        fs::create_dir_all(laptop.path("shop")).unwrap();
        fs::write(laptop.path("users"), HTPASSWD).unwrap();
        Self {
            webhook: Receiver::start(boards[0].lan()),
            image: format!("{host}/shop/app:latest"),
            boards,
            laptop,
            registry: None,
        }
    }

    /// Joins the other managers, and logs in to the registry.
    fn open_registry(&mut self, managers: usize, base: &str) {
        for number in 1..managers {
            self.boards.join(number, "manager").ok();
        }
        let host = self.image.split('/').next().unwrap().to_owned();
        self.start_registry();
        self.wait_for("node ls --format {{.ManagerStatus}}", |listed| {
            listed.matches("Reachable").count() == managers - 1 && listed.contains("Leader")
        });
        let base = sample(base);
        self.run(&format!(
            "skep swarm update --alert-webhook http://10.77.0.1:9000/hook
             echo {PASSWORD} | skep login -u ann --password-stdin {host}
             skopeo copy -q docker-archive:{} oci:../layout:base",
            base.display()
        ))
        .ok();
    }

    fn start_registry(&mut self) {
        let config = self.laptop.path("registry.yml");
        let settings = format!(
            "{{version: 0.1, log: {{level: error}}, http: {{addr: ':5000'}},
              storage: {{filesystem: {{rootdirectory: {}}}}},
              auth: {{htpasswd: {{realm: here, path: {}}}}}}}",
            self.laptop.path("registry").display(),
            self.laptop.path("users").display()
        );
        fs::write(&config, settings).unwrap();
        let command = ["docker-registry", "serve", &config.to_string_lossy()];
        self.registry = Some(self.laptop.node.spawn(&command));
        within(PATIENCE, "the registry listens", || {
            let listeners = self.laptop.node.run(&["ss", "-Hltn", "sport = :5000"]);
            (!listeners.out.is_empty()).then_some(())
        });
    }

    /// Gives the tag an image that runs this script, and that has its version in a variable.
    fn publish(&self, version: &str, script: &str) {
        self.publish_as(&self.image, version, script);
    }

    fn publish_as(&self, image: &str, version: &str, script: &str) {
        fs::write(self.laptop.path("script"), script).unwrap();
        self.run(&format!(
            "umoci config --image ../layout:base --tag next --config.env VERSION={version} \
                 --config.cmd sh --config.cmd -ec --config.cmd \"$(cat ../script)\"
             skopeo copy -q --dest-tls-verify=false --dest-creds ann:{PASSWORD} oci:../layout:next docker://{image}"
        ))
        .ok();
    }

    /// Returns how many requests of the registry's log have a method and a part of a path.
    fn requests(&self, method: &str, part: &str) -> usize {
        let log = self.registry.as_ref().unwrap().output();
        let request = format!("\"{method} /v2/shop/app/{part}");
        log.matches(&request).count()
    }

    fn write(&self, name: &str, content: &str) {
        let content = content.replace("IMAGE", &self.image);
        fs::write(self.laptop.path("shop").join(name), content).unwrap();
    }

    /// Runs a script in the project's directory.
    #[track_caller]
    fn run(&self, script: &str) -> CmdOutput {
        let binary = self.laptop.node.binary().display();
        let script = format!("skep() {{ {binary} \"$@\"; }}\n{script}");
        let mut command = self.laptop.node.in_netns(&["sh", "-ec", &script]);
        let no_docker = self.laptop.path("no-docker.sock");
        command
            .current_dir(self.laptop.path("shop"))
            .env("SKEP_HOST", "skep://admin")
            .env("SKEP_CONFIG", self.laptop.path("config"))
            .env("DOCKER_CONFIG", self.laptop.path("docker"))
            .env("DOCKER_HOST", format!("unix://{}", no_docker.display()));
        run_with_timeout(PATIENCE * 2, &mut command)
    }

    #[track_caller]
    fn skep(&self, line: &str) -> CmdOutput {
        self.run(&format!("skep {line}"))
    }

    #[track_caller]
    fn wait_for(&self, line: &str, is_expected: impl Fn(&str) -> bool) -> String {
        within(PATIENCE * 2, &format!("`{line}` shows it"), || {
            std::thread::sleep(std::time::Duration::from_millis(400));
            Some(text(&self.skep(line))).filter(|shown| is_expected(shown))
        })
    }

    #[track_caller]
    fn wait_for_text(&self, line: &str, expected: &str) -> String {
        self.wait_for(line, |shown| shown.contains(expected))
    }

    /// Waits until the service `app` runs this version, and its release is deployed.
    #[track_caller]
    fn wait_for_version(&self, version: &str) {
        let line = "compose exec -T app sh -c 'echo version=$VERSION.'";
        self.wait_for_text(line, &format!("version={version}."));
        self.wait_for_text("compose history", "deployed, current");
    }

    /// Waits until the webhook has got this many alerts of a kind, and returns the text of each alert.
    #[track_caller]
    fn wait_for_alerts(&self, kind: &str, count: usize) -> Vec<String> {
        within(PATIENCE, &format!("{count} times {kind}"), || {
            let all = self.webhook.firing_alerts();
            let own = all.iter().filter(|alert| alert.contains(kind));
            (own.count() >= count).then_some(all)
        })
    }
}
