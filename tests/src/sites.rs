//! Sites behind NAT routers that pass no UDP, their owner's computer, and the server of the manual.

use crate::{
    Background, CmdOutput, Fleet, Lan, Node, root, run_with_timeout, sample, skep, within,
};
use serde_json::Value;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The address of the server, and of the owner's computer.
pub const SERVER: &str = "10.77.0.1";
const TIMEOUT: Duration = Duration::from_secs(400);
const NO_UDP: &str = "add chain ip router pass { type filter hook forward priority 0; }; \
    add rule ip router pass oifname eth0 meta l4proto udp drop";

/// A root, an intermediate and a server certificate with RSA keys, as a public CA issues them.
const CERTIFICATES: &str = r#"
    new() { name=$1; shift; openssl req -x509 -newkey rsa:2048 -nodes -subj "/CN=$name" -keyout "$name.key" -out "$name.crt" "$@" 2>/dev/null; }
    new root
    new issuer -CA root.crt -CAkey root.key
    new files -CA issuer.crt -CAkey issuer.key -addext basicConstraints=CA:FALSE -addext "subjectAltName=IP:$SERVER"
    cat issuer.crt >>files.crt"#;

/// One process, so that it ends with the test.
const NGINX_MAIN: &str = "daemon off; master_process off; pid nginx.pid; error_log stderr;
    events { worker_connections 1024; }
    http { access_log access.log; client_body_temp_path body; include shops.conf; }";

/// A server without users, to which rclone copies, as the manual of 0.3.0 has it.
const OPEN_SERVER: &str = "server {
    listen 80;
    listen 443 ssl;
    ssl_certificate /etc/ssl/files.crt;
    ssl_certificate_key /etc/ssl/files.key;
    root /srv;
    location /shops/reports/ {
        dav_methods PUT;
        dav_access user:rw all:r;
        create_full_put_path on;
        client_max_body_size 128k;
    }
}";
/// The flags of `sites init` for the guide's server.
pub const SHARED_URLS: &str = "--url https://site:SITE_PASSWORD@$SERVER/shops --upload https://owner:OWNER_PASSWORD@$SERVER/shops";

/// Returns the first block of code in a language, on the page at this path below `docs`.
pub fn manual_block(page: &str, language: &str) -> String {
    let text = fs::read_to_string(root().join("docs").join(page)).expect("read the page");
    let mut blocks = text.split("```").skip(1).step_by(2);
    let found = blocks.find_map(|block| block.strip_prefix(language)?.strip_prefix('\n'));
    found.expect("the page has such a block").to_owned()
}

/// A channel in the directory `shops`, whose server has its files in `srv/shops`.
pub struct Channel {
    server: Option<Background>,
    computer: Fleet,
    pub internet: Arc<Lan>,
    /// What rclone's remote `server` stands for.
    pub remote: String,
}

impl Channel {
    /// Starts nginx without users. The directory `shops` does not exist yet.
    pub fn prepare() -> Self {
        Self::with_server(OPEN_SERVER)
    }

    /// The same with the guide's configuration and its two users.
    pub fn prepare_shared() -> Self {
        let channel = Self::with_server(&manual_block("guides/sites.md", "nginx"));
        let users = manual_block("guides/sites.md", "sh").replace("/etc/nginx/", "");
        channel.sh(&users).ok();
        channel
    }

    /// Also runs `sites init` with `--upload`, and a poll every two seconds.
    pub fn start_shared() -> Self {
        let channel = Self::prepare_shared();
        channel
            .sites("init", &format!("{SHARED_URLS} --poll 2s"))
            .ok();
        channel
    }

    fn with_server(config: &str) -> Self {
        let mut channel = Self {
            server: None,
            computer: Fleet::prepare(),
            internet: Arc::new(Lan::new()),
            remote: String::new(),
        };
        channel.remote = channel.path("srv").display().to_string();
        channel
            .sh(&format!("mkdir -p srv/shops{CERTIFICATES}"))
            .ok();
        channel.write("nginx.conf", NGINX_MAIN);
        channel.serve(config);
        channel
    }

    /// Starts nginx again, with a configuration that has the guide's paths.
    pub fn serve(&mut self, config: &str) {
        self.stop_server();
        let home = self.path("");
        let config = config
            .replace("/etc/ssl/", &home.to_string_lossy())
            .replace("/etc/nginx/", &home.to_string_lossy())
            .replace(" /srv", &format!(" {}", self.path("srv").display()));
        self.write("shops.conf", &config);
        self.start_server();
    }

    /// Also runs `sites init` for HTTP, with a poll every two seconds.
    pub fn start() -> Self {
        let channel = Self::prepare();
        channel
            .sites("init", "--url http://$SERVER/shops --poll 2s")
            .ok();
        channel
    }

    pub fn start_server(&mut self) {
        let prefix = self.path("").to_string_lossy().into_owned();
        let nginx = ["nginx", "-e", "stderr", "-p", &prefix, "-c", "nginx.conf"];
        let server = Background::start(&mut self.internet.command(&nginx));
        crate::until("nginx listens", || {
            assert!(!server.output().contains("emerg"), "{}", server.output());
            let listeners = self.sh("ss -Hltn 'sport = 80 or sport = 443'");
            (!listeners.ok().is_empty()).then_some(())
        });
        self.server = Some(server);
    }

    /// Also ends the connections that it has.
    pub fn stop_server(&mut self) {
        self.server = None;
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.computer.path(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).expect("write a file on the computer");
    }

    /// Returns a shell on the owner's computer.
    pub fn shell(&self, script: &str) -> Command {
        let script = format!("skep() {{ \"$SKEP\" \"$@\"; }}\n{script}");
        let mut command = self.internet.command(&["bash", "-ec", &script]);
        command.current_dir(self.path(""));
        // rclone refuses this variable of the AWS SDK.
        command.env_remove("AWS_CA_BUNDLE");
        command.envs([
            ("SKEP", skep()),
            ("SKEP_CONFIG", self.path("config")),
            ("DOCKER_CONFIG", self.path("docker")),
            ("SSL_CERT_FILE", self.path("root.crt")),
            ("RCLONE_CONFIG", PathBuf::from("/dev/null")),
        ]);
        command.envs([
            ("RCLONE_CONFIG_SERVER_TYPE", "alias"),
            ("RCLONE_CONFIG_SERVER_REMOTE", &self.remote),
            ("SERVER", SERVER),
            ("NO_PROXY", "*"),
        ]);
        command
    }

    #[track_caller]
    pub fn sh(&self, script: &str) -> CmdOutput {
        run_with_timeout(TIMEOUT, &mut self.shell(script))
    }

    /// Runs `skep sites COMMAND shops REST`, and uploads nothing.
    #[track_caller]
    pub fn sites(&self, command: &str, rest: &str) -> CmdOutput {
        self.sh(&format!("skep sites {command} shops {rest}"))
    }

    /// Runs such a command, which must succeed, and uploads.
    #[track_caller]
    pub fn publish(&self, command: &str, rest: &str) -> String {
        let output = self.sites(command, rest).ok().to_owned();
        self.upload();
        output
    }

    pub fn upload(&self) {
        if !self.path("shops/sites.key").exists() {
            self.sh("rclone sync shops/public server:shops --exclude 'reports/**'")
                .ok();
        }
    }

    /// Writes a bundle whose one service runs a shell script in busybox, with more `keys`.
    #[track_caller]
    pub fn bundle(&self, name: &str, script: &str, keys: &str) {
        let script = Value::from(script.replace('$', "$$"));
        let stack = format!(
            "x-skep-site: [CITY]\nservices:\n  web: {{image: busybox, init: true, \
             environment: {{CITY: '${{CITY:-nowhere}}'}}, command: [sh, -c, {script}], {keys}}}"
        );
        self.write("stack.yml", &stack);
        let from = format!("docker-archive:{}", sample("busybox").display());
        self.sh(&format!(
            "skep bundle create stack.yml -o {name} --from {from}"
        ))
        .ok();
    }

    /// Writes `shop.NUMBER.skep`, which serves its number from a project file and the site's `CITY` on port 8000.
    #[track_caller]
    pub fn web_bundle(&self, number: u32) {
        self.write("number", &number.to_string());
        let script = "echo $(cat /number) $CITY >index.html; exec httpd -f -p 8000";
        let keys = "ports: ['8000:8000'], volumes: ['./number:/number:ro']";
        self.bundle(&format!("shop.{number}.skep"), script, keys);
    }

    /// Runs `sites release` on the project in the computer's directory, whose images are busybox.
    #[track_caller]
    pub fn release_project(&self, flags: &str) -> CmdOutput {
        let architecture = std::env::consts::ARCH;
        let from = sample("busybox");
        let images = format!(
            "--from docker-archive:{} --platform linux/{architecture}",
            from.display()
        );
        self.sites("release", &format!("{images} {flags}"))
    }

    /// Has a site run a command, and returns all that `ls` shows of the site once it has ended.
    #[track_caller]
    pub fn run_at(&self, site: &str, args: &str) -> String {
        self.publish("run", &format!("{site} -- {args}"));
        self.await_commands(site)
    }

    #[track_caller]
    pub fn await_commands(&self, site: &str) -> String {
        within(TIMEOUT, "the site has run its commands", || {
            std::thread::sleep(Duration::from_secs(1));
            let shown = self.sites("ls", site).out;
            let is_open = shown.contains("waits for the site's next poll")
                || shown.contains("ago is running");
            (!is_open).then_some(shown)
        })
    }

    /// Returns a LAN whose router lets only TCP out.
    pub fn new_lan(&self) -> Arc<Lan> {
        let lan = self.internet.behind_nat();
        lan.run(&["nft", NO_UDP]).ok();
        Arc::new(lan)
    }

    /// Returns a board with the card image's directory, and a site's `role` copied into that. It is
    /// not switched on.
    pub fn flash(&self, lan: &Arc<Lan>, site: &str, role: &str) -> Node {
        let board = self.computer.flash(lan, "shops/card");
        let card = board.card();
        let certificates = board.dir().join("etc/ssl/certs");
        self.sh(&format!(
            "cp shops/sites/{site}/{role}/* {}; mkdir -p {1}; cp root.crt {1}/ca-certificates.crt",
            card.display(),
            certificates.display()
        ))
        .ok();
        board
    }

    /// Switches on the only board of a site.
    pub fn boot(&self, site: &str) -> Node {
        let mut board = self.flash(&self.new_lan(), site, "founder");
        board.start_agent();
        board
    }

    /// Returns the rows of `sites ls`.
    pub fn list(&self) -> Vec<Value> {
        let listed = self.sites("ls", "--format json");
        let rows = listed.out.lines().map(serde_json::from_str);
        rows.collect::<Result<_, _>>()
            .unwrap_or_else(|error| panic!("{error}: {listed}"))
    }

    /// Waits until the row of a site has all of these words, and returns it.
    #[track_caller]
    pub fn wait_for(&self, site: &str, words: &[&str]) -> Value {
        let mut shown = String::new();
        within(TIMEOUT, &format!("{site} has {words:?}"), || {
            let row = self.list().into_iter().find(|row| row["Name"] == site)?;
            let line =
                ["State", "Release", "Message"].map(|field| row[field].as_str().unwrap_or(""));
            let line = format!("{} runs {}: {}", line[0], line[1], line[2]);
            if line != shown {
                println!("{site}: {line}");
                shown = line;
            }
            let is_there = words.iter().all(|word| shown.contains(word));
            if !is_there {
                std::thread::sleep(Duration::from_millis(700));
            }
            is_there.then_some(row)
        })
    }

    /// Does what cron does, until `step` prints `text`.
    #[track_caller]
    pub fn step_until(&self, text: &str) -> CmdOutput {
        within(TIMEOUT, text, || {
            std::thread::sleep(Duration::from_secs(1));
            let stepped = self.sites("step", "");
            if stepped.out.contains("Wrote") {
                println!("{}", stepped.out);
                self.upload();
            }
            let is_there = stepped.out.contains(text);
            assert!(is_there || !stepped.out.contains("halted"), "{stepped}");
            is_there.then_some(stepped)
        })
    }
}
