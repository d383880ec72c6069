//! A card gets no skep that cannot read its provisioning directory.

use super::super::version::OWN;
use super::{INSTALLER, Workshop, elf};

/// The texts by which each version's binary is known. `tests/run upgrade` tries the real ones.
const V_0_1_0: &str = "Serverskep/0.1.0 (linux)Ostype";
const V_20588BE: &str = "Serverskep/0.2.0 (linux)Ostype";
const V_45B3A276: &str = "Serverskep/0.2.0 (linux)managers, admin-key, bundle-keys";
const V_FUTURE: &str = " (linux)skep/10.0.0-rc1 (linux)";
const ADMIN_KEY: &str = "[swarm]\nadmin-key = \"0123456789abcdefghijklmno\"";
const BIP: &str = "[agent]\nbip = \"172.30.0.1/24\"";
const OLD_SETTINGS: &str = "[labels]\na = \"b\"\n[agent]\njson-logs = true\n[swarm]\nmanagers = 1";

#[test]
#[ignore = "needs tools for disk images: tests/run unit"]
fn an_archive_must_read_the_settings_whether_it_is_named_or_found() {
    let shop = Workshop::new("arm64");
    shop.build();
    // The file's name always claims this version.
    let own = format!("skep_{OWN}_arm64");
    let archive = format!("bin/{own}.tar.gz");
    for (top, text, settings, unread) in [
        (&*own, V_0_1_0, "", Some("skep.toml")),
        (&own, V_20588BE, ADMIN_KEY, Some("admin-key in ")),
        (&own, V_20588BE, BIP, Some("bip in ")),
        (&own, V_20588BE, OLD_SETTINGS, None),
        ("skep_0.2.0_arm64", V_45B3A276, ADMIN_KEY, None),
        ("skep_0.2.0_arm64", V_45B3A276, BIP, None),
        ("skep_0.1.0_arm64", V_FUTURE, ADMIN_KEY, None),
        ("skep_0.2.0_arm64", "", ADMIN_KEY, Some("admin-key in ")),
        (&own, "", ADMIN_KEY, None),
        ("custom", "", ADMIN_KEY, None),
    ] {
        let binary = [elf("arm64"), text.into()].concat();
        shop.put(&format!("tree/{top}/bin/skep"), binary);
        shop.put(&format!("tree/{top}/install"), INSTALLER);
        shop.sh(&format!("tar -czf {archive} -C tree {top}"));
        shop.put("provision/skep.toml", settings);
        for named in [Some(shop.path(&archive)), None] {
            let case = format!("{top}, {text:?}, {settings:?}, {named:?}");
            shop.sh("rm -rf out");
            let made = shop.make(|options| options.release = named);
            let refusal = made.err().map(|error| error.message);
            assert_eq!(refusal.is_some(), unread.is_some(), "{case}: {refusal:?}");
            if let Some((refusal, unread)) = refusal.zip(unread) {
                for part in [&archive, "cannot read", unread] {
                    assert!(refusal.contains(part), "{case}: {refusal}");
                }
                assert_eq!(shop.sh("ls -A out"), "", "{case}");
            }
        }
    }
}
