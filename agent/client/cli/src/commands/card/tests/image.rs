//! What a finished image and its manifest contain.

use super::super::{hook, imager};
use super::{CMDLINE, IMAGER_WORDS, Workshop, elf};
use serde_json::Value;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

fn manifest(shop: &Workshop, name: &str) -> Value {
    let manifest: Value = serde_json::from_slice(&shop.read(name)).unwrap();
    let os = &manifest["os_list"][0];
    assert_eq!(manifest["imager"]["devices"][0]["tags"], os["devices"]);
    let has_i2c = |it: &Value| {
        it["capabilities"]
            .as_array()
            .unwrap()
            .contains(&"i2c".into())
    };
    assert!(has_i2c(&manifest["imager"]["devices"][0]));
    assert_eq!(has_i2c(os), os["init_format"] == "cloudinit-rpi");
    os.clone()
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn only_the_fat_partition_changes_and_other_tools_read_it() {
    for (label, fat_bits, from) in [("dos", 32, "in.img.xz"), ("gpt", 16, "in.img")] {
        let mut shop = Workshop::new("arm64");
        shop.label = label;
        shop.fat_bits = fat_bits;
        let bundle: Vec<u8> = (0..300_001_u32).map(|n| (n % 251) as u8).collect();
        shop.put("provision/A shop's bundle, größer.skep", bundle);
        shop.put("provision/keys/deeper/.empty", "");
        for number in 0..20 {
            shop.put(&format!("provision/similar-name-{number}.txt"), "x");
        }
        shop.put("boot/overlays/README", "overlays");
        shop.build()
            .sh("xz -0k in.img; ln -s ../in.img.xz provision/linked");
        let input = shop.read(from);

        shop.make(|options| options.from = shop.path(from)).unwrap();

        assert!(shop.read(from) == input, "the input changed");
        let before = shop.read("in.img");
        let after = shop.read("out/card.img");
        let fat = shop.fat_range();
        let start = fat.start as usize;
        let end = fat.end as usize;
        assert!(before[..start] == after[..start] && before[end..] == after[end..]);
        shop.extract("got");
        shop.sh("diff -r provision got/skep
            diff -r -x skep -x skep-card -x cmdline.txt boot got
            cmp release.tar.gz got/skep-card/release.tar.gz");
        let cmdline = format!("{CMDLINE} cgroup_enable=memory {}\n", hook::WORDS);
        assert_eq!(shop.read("got/cmdline.txt"), cmdline.as_bytes());
        assert_eq!(shop.sh("ls -A out"), "card.img\ncard.rpi-imager-manifest\n");
        let metadata = shop.path("out/card.img").metadata().unwrap();
        assert_eq!(metadata.mode() & 0o077, 0, "others can read the keys");
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn the_manifest_locates_and_hashes_the_image() {
    let shop = Workshop::new("armhf");
    shop.put("out/a #1.img", "an older image");
    let output = shop.path("out/a #1.img");
    shop.build().make(|o| o.output = output.clone()).unwrap();
    let os = manifest(&shop, "out/a #1.rpi-imager-manifest");
    let sum = shop.sh("sha256sum out/*.img");
    for kind in ["extract", "image_download"] {
        assert_eq!(os[format!("{kind}_sha256")], sum[..64]);
        assert_eq!(os[format!("{kind}_size")], output.metadata().unwrap().len());
    }
    let url = os["url"].as_str().unwrap();
    assert!(url.starts_with("file:///") && url.ends_with("/out/a%20%231.img"));
    assert_eq!(os["devices"][0], "pi2-32bit");
    // These must not share a manifest.
    let paths = ["card.1", "card.2"].map(|name| imager::manifest_path(Path::new(name)));
    assert_ne!(paths[0], paths[1]);
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn the_manifest_names_the_way_that_the_system_takes_settings() {
    let shop = Workshop::new("arm64");
    let module = "root/usr/lib/python3/dist-packages/cloudinit/config/cc_raspberry_pi.py";
    // Each file is added to those before it.
    for (file, format) in [
        ("boot/sysconf.txt", "none"),
        ("root/usr/lib/raspberrypi-sys-mods/imager_custom", "systemd"),
        ("root/var/lib/dpkg/info/rpi-preseed.list", "rpi-preseed"),
        ("root/usr/bin/cloud-init", "rpi-preseed"),
        ("boot/user-data", "cloudinit"),
        (module, "cloudinit-rpi"),
    ] {
        shop.put(file, "x");
        shop.build().make(|_| {}).unwrap();
        let os = manifest(&shop, "out/card.rpi-imager-manifest");
        assert_eq!(os["init_format"], format, "with {file}");
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn settings_that_imager_has_written_are_kept() {
    let shop = Workshop::new("armhf");
    shop.put("boot/cmdline.txt", format!("{CMDLINE}{IMAGER_WORDS}"));
    for name in ["firstrun.sh", "user-data", "network-config", "meta-data"] {
        shop.put(&format!("boot/{name}"), name);
    }
    shop.build().make(|_| {}).unwrap();
    shop.extract("got");
    shop.sh("diff -r -x skep -x skep-card -x cmdline.txt boot got");
    let ours = format!(" cgroup_enable=memory {} systemd.run=", hook::WORDS);
    let imager = IMAGER_WORDS.replace(" systemd.run=", &ours);
    let cmdline = format!("{CMDLINE}{imager}\n");
    assert_eq!(shop.read("got/cmdline.txt"), cmdline.as_bytes());
}

#[test]
fn the_hook_goes_before_the_arguments_of_init_and_repeats_nothing() {
    for (before, after) in [
        ("a b \r\n", "a b cgroup_enable=memory HOOK\n"),
        (
            "a cgroup_enable=memory b",
            "a cgroup_enable=memory b HOOK\n",
        ),
        ("a -- b", "a cgroup_enable=memory HOOK -- b\n"),
        ("a --", "a cgroup_enable=memory HOOK --\n"),
    ] {
        let line = hook::add_to_cmdline(before.as_bytes(), true).unwrap();
        assert_eq!(line, after.replace("HOOK", hook::WORDS));
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn an_archive_is_found_by_the_programs_architecture_and_not_the_kernels() {
    let shop = Workshop::new("armhf");
    shop.put("boot/kernel8.img", elf("arm64"));
    shop.put("root/usr/lib/aarch64-linux-gnu/libc.so.6", elf("arm64"));
    shop.build().sh("mkdir current");
    let name = |dir, arch| format!("{dir}/skep_{}_{arch}.tar.gz", env!("CARGO_PKG_VERSION"));
    shop.release(&name("bin", "arm64"), "arm64");
    for dir in ["current", "bin"] {
        shop.release(&name(dir, "armhf"), "armhf");
        let card = shop.make(|options| options.release = None).unwrap();
        assert_eq!(card.release, shop.path(&name(dir, "armhf")));
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_system_that_has_booted_without_skep_is_accepted_and_noticed() {
    let shop = Workshop::new("arm64");
    assert!(!shop.build().make(|_| {}).unwrap().system.has_machine_id);
    shop.put("root/etc/machine-id", format!("{:032x}\n", 7));
    shop.sh("mkdir -p root/var/lib/skep");
    assert!(shop.build().make(|_| {}).unwrap().system.has_machine_id);
}
