//! A Windows laptop: a Wine prefix whose processes all run in the namespace of a test LAN.

use skep_tests::{Background, CmdOutput, Lan, quick_build, root, run, run_with_timeout, sample};
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const SETUP_TIMEOUT: Duration = Duration::from_secs(600);
/// Starts Wine's server and services, which must not inherit a command's pipes. Rust's standard
/// library calls `ProcessPrng`, which Wine 8.0 lacks, so it gets a DLL with that function.
const SETUP: &str = r#"
{ wineserver -p600 && wine wineboot; } >wine.log 2>&1
ln -s "$PWD" "$WINEPREFIX/dosdevices/w:"
dll=$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll
[ ! -e "$dll" ] || exit 0
echo 'char SystemFunction036(void *, unsigned);
__declspec(dllexport) int ProcessPrng(void *to, long long n) { return SystemFunction036(to, n); }' >prng.c
"$("$0" --tools | tail -1)/zig" cc -target x86_64-windows-gnu -O2 -s -shared prng.c -ladvapi32 -o "$dll"
"#;
const STACK: &str = r"services:
  web:
    image: busybox
    command: /site/bin/start
    env_file: .\conf\web.env
    configs: [motd]
    volumes: ['.\www\site:/site:ro', '/etc/hostname:/node:ro']
configs:
  motd: {file: ..\my shop\conf\motd}
";

pub(crate) struct Laptop {
    /// The drive `W:` and the working directory. The harness's own directories end with a dot,
    /// which Windows drops.
    dir: PathBuf,
    pub(crate) lan: Arc<Lan>,
    /// Environment variables of its commands.
    pub(crate) variables: Vec<(&'static str, String)>,
}

impl Laptop {
    /// Starts a laptop that has a project in `my shop`, and its image in `busybox.tar`.
    pub(crate) fn start() -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let laptop = Self {
            dir: skep_tests::target().join(format!("tmp/laptop-{}-{number}", std::process::id())),
            lan: Arc::new(Lan::new()),
            variables: Vec::new(),
        };
        fs::create_dir_all(laptop.path("wine")).unwrap();
        let mut setup = laptop.command(&["sh", "-ec", SETUP]);
        run_with_timeout(SETUP_TIMEOUT, setup.arg(root().join("cross/build"))).ok();
        fs::copy(quick_build("windows-x86_64.exe"), laptop.path("skep.exe")).unwrap();
        fs::copy(sample("busybox"), laptop.path("busybox.tar")).unwrap();
        laptop.put("my shop/compose.yaml", &STACK.replace('\n', "\r\n"));
        laptop.put("my shop/conf/web.env", "WORD=hello\r\n");
        laptop.put("my shop/conf/motd", "from");
        laptop.put("my shop/www/site/café.txt", "Windows");
        let script = "#!/bin/sh\necho $WORD $(cat /motd) $(cat /site/café.txt)\nexec sleep 3600\n";
        laptop.put("my shop/www/site/bin/start", script);
        laptop
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }

    pub(crate) fn put(&self, name: &str, text: &str) {
        fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        fs::write(self.path(name), text).unwrap();
    }

    /// Writes `shop.skep`.
    pub(crate) fn create_bundle(&self) -> CmdOutput {
        self.sh(r"skep bundle create 'my shop\compose.yaml' -o 'W:\shop.skep' --from 'docker-archive:W:\busybox.tar'")
    }

    /// Runs a script in which `skep` is the client for Windows, and `$0` the one for Linux.
    #[track_caller]
    pub(crate) fn sh(&self, script: &str) -> CmdOutput {
        let script = format!("skep() {{ wine skep.exe \"$@\"; }}\n{script}");
        run(self
            .command(&["bash", "-eo", "pipefail", "-c", &script])
            .arg(skep_tests::skep()))
    }

    pub(crate) fn spawn(&self, args: &str) -> Background {
        Background::start(self.command(&["wine", "skep.exe"]).args(args.split(' ')))
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("nsenter");
        command.arg(format!("--net={}", self.lan.netns_path().display()));
        command.args(args).current_dir(self.path(""));
        for name in [
            "DISPLAY",
            "DOCKER_CONFIG",
            "DOCKER_CONTEXT",
            "DOCKER_HOST",
            "SKEP_CONFIG",
            "SKEP_HOST",
            "TMPDIR",
        ] {
            command.env_remove(name);
        }
        command.env("WINEPREFIX", self.path("wine")).envs([
            ("WINEDEBUG", "-all"),
            ("WINEDLLOVERRIDES", "mscoree,mshtml,winemenubuilder.exe="),
            ("LC_ALL", "C.UTF-8"),
            ("TZ", "Asia/Kolkata"),
            ("no_proxy", "*"),
        ]);
        command.envs(self.variables.clone());
        command
    }
}

impl Drop for Laptop {
    fn drop(&mut self) {
        // This ends the processes of this prefix only.
        let _ = self
            .command(&["sh", "-c", "wineserver -k; wineserver -w"])
            .status();
        let _ = fs::remove_dir_all(&self.dir);
    }
}
