//! A card gets no skep below the version floor.

use super::super::release::OWN_VERSION;
use super::{INSTALLER, Workshop, elf};

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn an_archive_below_the_floor_is_refused_whether_it_is_named_or_found() {
    let shop = Workshop::new("arm64");
    shop.build();
    // The file's name always claims this version.
    let top = format!("skep_{OWN_VERSION}_arm64");
    let archive = format!("bin/{top}.tar.gz");
    for (text, is_refused) in [
        ("Serverskep/0.4.0 (linux)Ostype", true),
        ("Serverskep/0.5.0 (linux)Ostype", false),
        ("", false),
    ] {
        let binary = [elf("arm64"), text.into()].concat();
        shop.put(&format!("tree/{top}/bin/skep"), binary);
        shop.put(&format!("tree/{top}/install"), INSTALLER);
        shop.sh(&format!("tar -czf {archive} -C tree {top}"));
        for named in [Some(shop.path(&archive)), None] {
            let case = format!("{text:?}, {named:?}");
            shop.sh("rm -rf out");
            let made = shop.make(|options| options.release = named);
            let refusal = made.err().map(|error| error.message);
            assert_eq!(refusal.is_some(), is_refused, "{case}: {refusal:?}");
            if let Some(refusal) = refusal {
                for part in [&archive, "skep 0.4.0", "0.5.0 or later"] {
                    assert!(refusal.contains(part), "{case}: {refusal}");
                }
                assert_eq!(shop.sh("ls -A out"), "", "{case}");
            }
        }
    }
}
