//! Deploys a router of `docs/examples`, with a sample image in place of the official one.

use skep_tests::{Node, root};
use std::fs;
use std::path::PathBuf;

/// A copy of an example's directory.
pub(super) struct Example {
    pub(super) dir: PathBuf,
}

impl Example {
    /// Gives the edge nodes their label and the image. A sample named `PROXY-current` must have the
    /// version that the stack file names.
    pub(super) fn prepare(sample: &str, manager: &Node, edges: &[&Node]) -> Self {
        let proxy = sample.trim_end_matches("-current");
        let dir = manager.dir().join(proxy);
        fs::create_dir(&dir).unwrap();
        for file in fs::read_dir(root().join("docs/examples").join(proxy)).unwrap() {
            let file = file.unwrap();
            fs::copy(file.path(), dir.join(file.file_name())).unwrap();
        }
        let stack = fs::read_to_string(dir.join("stack.yml")).unwrap();
        let image = stack
            .lines()
            .find_map(|it| it.trim().strip_prefix("image: "))
            .unwrap();
        for edge in edges {
            edge.load(sample);
            edge.skep(&["tag", &format!("{proxy}:sample"), image]).ok();
            manager
                .skep(&[
                    "node",
                    "update",
                    "--label-add",
                    "edge=true",
                    edge.hostname(),
                ])
                .ok();
        }
        if sample != proxy {
            let flag = if proxy == "caddy" { "version" } else { "-v" };
            let said = edges[0].skep(&["run", "--rm", image, proxy, flag]);
            let said = said.out + &said.err;
            let version = image.split([':', '-']).nth(1).unwrap();
            assert!(said.contains(&format!("{version}.")), "{image}: {said}");
        }
        Self { dir }
    }

    pub(super) fn deploy(&self, manager: &Node, files: &[&str]) {
        let paths: Vec<_> = files.iter().map(|it| self.dir.join(it)).collect();
        let mut args = vec!["stack", "deploy", "-d"];
        args.extend(paths.iter().flat_map(|it| ["-c", it.to_str().unwrap()]));
        args.push("edge");
        manager.skep(&args).ok();
    }
}
