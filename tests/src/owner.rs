//! The owner of a swarm, who deploys a project from a laptop.

use crate::{Background, Cluster, CmdOutput, Dockerd, Laptop, run, run_with_timeout, until};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// A swarm, and a laptop with the project `shop`.
pub struct Owner {
    pub cluster: Cluster,
    pub laptop: Laptop,
    /// The value of `DOCKER_HOST`.
    pub docker_host: String,
}

impl Owner {
    pub fn new(managers: usize, workers: usize) -> Self {
        let cluster = Cluster::start(managers, workers);
        let laptop = Laptop::new(cluster[0].lan());
        laptop.add_key(&cluster[0], "admin");
        until("the manager knows the key", || {
            (laptop.skep("admin", "version").code == 0).then_some(())
        });
        let docker_host = format!("unix://{}", laptop.path("no-docker.sock").display());
        Self {
            cluster,
            laptop,
            docker_host,
        }
    }

    pub fn start_docker(&mut self) -> Dockerd {
        let dockerd = Dockerd::start_in(self.cluster[0].lan());
        dockerd.load("busybox");
        self.docker_host = dockerd.host();
        dockerd
    }

    /// Gives the laptop's docker client Debian 13's buildx and Compose.
    pub fn install_plugins(&self) {
        let plugins = crate::docker_root().join("usr/libexec/docker/cli-plugins");
        fs::create_dir_all(self.laptop.path("docker")).unwrap();
        std::os::unix::fs::symlink(plugins, self.laptop.path("docker/cli-plugins")).unwrap();
    }

    /// Starts a registry at 127.0.0.1:5000 of the laptop, where no node can reach it.
    pub fn start_registry(&self) -> Background {
        let config = self.laptop.path("registry.yml");
        let text = format!(
            "{{version: 0.1, storage: {{filesystem: {{rootdirectory: {}}}}}, http: {{addr: '127.0.0.1:5000'}}}}",
            self.laptop.path("registry").display()
        );
        fs::write(&config, text).unwrap();
        self.laptop
            .node
            .spawn(&["docker-registry", "serve", &config.to_string_lossy()])
    }

    /// Pushes the image of an archive to that registry, which compresses its layers.
    pub fn push(&self, archive: &Path, name: &str) {
        let from = format!("docker-archive:{}", archive.display());
        let to = format!("docker://127.0.0.1:5000/{name}");
        let copy = ["skopeo", "copy", "--dest-tls-verify=false", &from, &to];
        until("the registry takes the image", || {
            (run(&mut self.laptop.node.in_netns(&copy)).code == 0).then_some(())
        });
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.laptop.path("shop").join(name)
    }

    pub fn write(&self, name: &str, text: &str) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    #[track_caller]
    pub fn skep(&self, line: &str) -> CmdOutput {
        run_with_timeout(Duration::from_secs(240), &mut self.command("admin", line))
    }

    /// Returns skep's client in the project's directory, with the key of `role`.
    pub fn command(&self, role: &str, line: &str) -> Command {
        let mut command = self.laptop.command(role, line);
        command
            .current_dir(self.path(""))
            .env("DOCKER_HOST", &self.docker_host);
        command
    }

    pub fn tasks(&self, service: &str) -> String {
        self.skep(&format!("service ps -q -f desired-state=running {service}"))
            .ok()
            .to_owned()
    }

    pub fn get(&self, port: u16, path: &str) -> CmdOutput {
        let address = self.cluster[0].address();
        self.cluster[0]
            .lan()
            .get(&format!("http://{address}:{port}/{path}"))
    }

    pub fn wait_for_page(&self, text: &str) {
        until(&format!("the page is {text}"), || {
            (self.get(8080, "page").out.trim() == text).then_some(())
        });
    }
}
