//! A project's directory has one home, whichever computer deploys.

use super::*;
use skep_tests::CmdOutput;
use std::path::{Path, PathBuf};

const PROJECT: &str = "services:
  web:
    image: busybox
    command: [sleep, 1d]
    stop_signal: KILL
    restart: always
    volumes: ['./uploads:/uploads', './config:/config']
  proxy:
    image: busybox
    command: [sleep, 1d]
    stop_signal: KILL
    restart: always
    volumes: ['./uploads:/www:ro']
";

/// A project that was first deployed on its board, and has a checkout on the laptop.
struct Blog {
    shop: Shop,
    on_board: PathBuf,
    checkout: PathBuf,
}

impl Blog {
    fn open() -> Self {
        let shop = Shop::open(1, Place::NamedVolume, false);
        let blog = Self {
            on_board: shop.laptop.path("board/blog"),
            checkout: shop.laptop.path("blog"),
            shop,
        };
        for dir in [&blog.on_board, &blog.checkout] {
            write(dir, "compose.yaml", PROJECT);
            write(dir, "uploads/.gitkeep", "");
            write(dir, "config/colour", "red");
        }
        blog.at_board("up -d --wait").ok();
        blog.in_web("echo cat >/uploads/cat; echo dog >/uploads/dog");
        blog
    }

    fn at_board(&self, line: &str) -> CmdOutput {
        let file = self.on_board.join("compose.yaml");
        let start = ["compose", "-f", file.to_str().unwrap()];
        self.shop.boards[0].skep(&start.into_iter().chain(line.split(' ')).collect::<Vec<_>>())
    }

    fn at_laptop(&self, script: &str) -> CmdOutput {
        self.shop
            .run(&format!("cd {}; {script}", self.checkout.display()))
    }

    fn in_web(&self, script: &str) -> String {
        let line = format!("skep compose -p blog exec -T web sh -ec '{script}'");
        self.shop.run(&line).ok().trim().to_owned()
    }
}

fn write(dir: &Path, name: &str, text: &str) {
    fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
    fs::write(dir.join(name), text).unwrap();
}

#[test]
fn a_laptop_uses_the_boards_directories_and_its_edit_arrives_or_is_refused() {
    let blog = Blog::open();
    let changed = PROJECT.replace("1d", "2d");
    write(&blog.checkout, "compose.yaml", &changed);
    blog.at_laptop("skep compose up -d --wait").ok();
    blog.in_web("echo cow >/uploads/cow");
    assert!(blog.on_board.join("uploads/cow").exists());
    let served = blog.at_laptop("skep compose exec -T proxy ls /www");
    assert_eq!(served.lines(), ["cat", "cow", "dog"], "{served}");

    write(&blog.checkout, "config/colour", "blue");
    let refusal = blog.at_laptop("skep compose up -d").fails().to_owned();
    blog.at_laptop(&printed_command(&refusal, "compose cp"))
        .ok();
    blog.at_laptop("skep compose up -d --wait").ok();
    assert_eq!(blog.in_web("cat /config/colour"), "blue");

    blog.at_laptop("skep compose down").ok();
    blog.at_laptop("skep compose up -d")
        .fails_with("x-skep-pack: false");
    blog.at_laptop("rm config/colour; skep compose up -d --wait")
        .ok();
    blog.at_board("up -d --wait").ok();
    assert_eq!(blog.in_web("ls /uploads"), "cat\ncow\ndog");
}

#[test]
fn a_second_checkout_on_the_board_uses_the_directories_of_the_first() {
    let mut blog = Blog::open();
    let first = std::mem::replace(&mut blog.on_board, blog.checkout.clone());
    blog.at_board("up -d --wait").ok();
    assert_eq!(
        blog.in_web("echo cow >/uploads/cow; ls /uploads"),
        "cat\ncow\ndog"
    );
    assert!(first.join("uploads/cow").exists());
}

#[test]
fn a_directory_that_was_moved_is_never_packed() {
    let blog = Blog::open();
    blog.at_board("down").ok();
    let source = blog.on_board.display();
    blog.at_laptop(&format!(
        "tar -C {source} -c uploads | skep volume import blog_skep-project.uploads -
         rm config/colour; skep compose up -d --wait"
    ))
    .ok();
    blog.in_web("rm /uploads/dog");
    blog.at_board("up -d --wait").ok();
    assert_eq!(
        blog.in_web("ls /uploads; echo green >/config/colour"),
        "cat"
    );
    assert_eq!(
        fs::read_to_string(blog.on_board.join("config/colour")).unwrap(),
        "green\n"
    );
}

#[test]
fn an_edit_in_a_directory_that_was_replicated_is_refused() {
    let blog = Blog::open();
    write(
        &blog.on_board,
        "compose.yaml",
        &format!("x-skep-replicate: true\n{PROJECT}"),
    );
    blog.at_board("up -d --wait").ok();
    blog.at_board("up -d --wait").ok();
    // The time of a volume's creation is known to two seconds.
    std::thread::sleep(std::time::Duration::from_secs(3));
    write(&blog.on_board, "config/colour", "blue");
    for verb in ["up -d", "restart"] {
        blog.at_board(verb).fails_with("skep compose cp");
    }
    assert_eq!(blog.in_web("cat /config/colour"), "red");
}
