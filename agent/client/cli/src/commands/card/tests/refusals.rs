//! Bad input gets a clear error, and leaves no output.

use super::{CMDLINE, MIB, Options, Workshop, elf};

#[track_caller]
fn refuses(shop: &Workshop, expected: &str, change: impl FnOnce(&mut Options)) {
    let message = shop.make(change).err().expect("it fails").message;
    assert!(message.contains(expected), "{message}");
    assert_eq!(shop.sh("ls -A out"), "");
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn unusable_systems_are_refused() {
    let fstab = |options| format!("/dev/a /boot/firmware vfat {options} 0 2").into_bytes();
    let long = format!("{CMDLINE} {}", "x".repeat(400));
    for (file, content, expected) in [
        ("root/var/lib/skep/node.key", vec![], "has already run"),
        ("root/usr/bin/skep", vec![], "package is installed"),
        ("root/usr/bin/dash", elf("armel"), "not for arm64, armhf"),
        ("root/usr/bin/dash", elf("arm64"), "use the arm64 archive"),
        ("root/etc/fstab", b"/dev/a /boot vfat".into(), "bookworm"),
        ("root/etc/fstab", fstab("rw,noexec"), "with noexec"),
        ("root/etc/fstab", fstab("fmask=0133"), "with fmask=0133"),
        ("boot/SKEP/skep.toml", vec![], "a skep card already"),
        ("boot/config.txt", b"cmdline=a.txt\r\n".into(), "a.txt"),
        ("boot/cmdline.txt", b"a\nb\n".into(), "not one line"),
        (
            "boot/cmdline.txt",
            b"overlayroot=tmpfs rw".into(),
            "raspi-config",
        ),
        ("boot/cmdline.txt", long.into(), "shorten it"),
    ] {
        let shop = Workshop::new("armhf");
        shop.put(file, content);
        refuses(shop.build(), expected, |_| {});
    }
    for (file, expected) in [
        ("root/usr/lib/systemd", "does not boot with systemd"),
        ("root/etc", "no ext4 partition with a Linux system"),
        ("boot/cmdline.txt", "no FAT partition with a cmdline.txt"),
    ] {
        let shop = Workshop::new("armhf");
        shop.sh(&format!("rm -r {file}"));
        refuses(shop.build(), expected, |_| {});
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn damaged_downloads_are_refused() {
    let mut shop = Workshop::new("arm64");
    shop.label = "gpt";
    shop.build().sh("xz -0k in.img");
    let overwrite = |file: &str, at: &str| {
        format!("cp {file} bad; printf XXXX | dd of=bad bs=1 seek={at} conv=notrunc")
    };
    for (script, expected) in [
        (":", "bad: No such file"),
        (": >bad", "no partition table"),
        ("echo '<html>404</html>' >bad", "no partition table"),
        (r"printf 'PK\003\004' >bad", "unzip it first"),
        ("head -c 6M in.img >bad", "download it again"),
        ("head -c 600 in.img >bad", "download it again"),
        ("head -c -100 in.img.xz >bad", "download it again"),
        (&overwrite("in.img.xz", "900"), "cannot unpack it"),
        (&overwrite("in.img", "592"), "GPT is damaged"),
    ] {
        shop.sh(script);
        refuses(&shop, expected, |options| options.from = shop.path("bad"));
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn wrong_and_damaged_releases_are_refused() {
    let shop = Workshop::new("arm64");
    shop.build();
    refuses(&shop, "_arm64.tar.gz into the current", |o| {
        o.release = None
    });
    for (script, expected) in [
        ("cp bin/skep bad", "not a release archive"),
        ("head -c -4 release.tar.gz >bad", "not a release archive"),
        ("tar -czf bad -C tree skep_x/bin", "no install script"),
        ("tar -czf bad -C tree skep_x/install", "no */bin/skep"),
    ] {
        shop.sh(script);
        refuses(&shop, expected, |o| o.release = Some(shop.path("bad")));
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn provisioning_directories_that_fat_cannot_hold_are_refused() {
    let shop = Workshop::new("arm64");
    shop.build().sh("mv provision good");
    for (script, expected) in [
        ("rm skep.toml", "`skep fleet init` writes"),
        ("mkdir member; mv skep.toml member", "founder or member"),
        (": >SKEP.toml", "FAT ignores case"),
        (": >a:b", "a:b: FAT cannot store this name"),
        ("mkfifo pipe", "only files and directories"),
        ("ln -s . loop", "8 levels"),
        ("ln -s gone shop.skep", "shop.skep: No such file"),
    ] {
        shop.sh(&format!(
            "rm -rf provision; cp -r good provision; cd provision; {script}"
        ));
        refuses(&shop, expected, |_| {});
    }
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn a_full_fat_partition_is_reported_with_its_numbers() {
    let shop = Workshop::new("arm64");
    shop.put("provision/shop.skep", vec![1; 4 * MIB as usize]);
    let expected = "MB are free, skep needs 1.05MB and the provisioning directory 4.19";
    refuses(shop.build(), expected, |_| {});
}

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn no_input_and_no_earlier_output_is_replaced_by_a_failure() {
    let shop = Workshop::new("arm64");
    shop.build().sh("ln -s in.img link.img; mkfifo pipe");
    let sums = "sha256sum in.img release.tar.gz provision/*";
    let before = shop.sh(sums);
    for (output, expected) in [
        ("in.img", "also an input"),
        ("link.img", "also an input"),
        ("provision/skep.toml", "also an input"),
        ("pipe", "must be a regular file"),
        ("out/card.img.xz", "not compressed"),
        ("nowhere/card.img", "card.img: No such file"),
    ] {
        refuses(&shop, expected, |o| o.output = shop.path(output));
    }
    assert_eq!(shop.sh(sums), before);

    shop.put("out/card.img", "earlier");
    assert!(shop.make(|options| options.release = None).is_err());
    assert_eq!(shop.sh("cat out/*"), "earlier");
}
