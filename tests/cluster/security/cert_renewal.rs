//! Checks that an otherwise idle agent renews its certificate on time.

use super::ca_rotation::wait_for_new_root;
use skep_tests::{Cluster, Node, run, within};
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Certificate lifetime in this test, in seconds. A swarm never issues one for less than an hour.
const CERT_LIFETIME_SECS: u64 = 60;

/// Script that takes a PEM certificate. Given also a CA key and a lifetime in seconds, it reissues
/// the certificate and prints it. Otherwise it prints the signing and expiry times. Certificates
/// are valid from one hour before they are signed.
const CERT_SCRIPT: &str = r#"
import calendar, datetime as d, sys
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization as s
old, hour = x509.load_pem_x509_certificate(sys.argv[1].encode()), d.timedelta(hours=1)
if len(sys.argv) == 2:
    for time in old.not_valid_before + hour, old.not_valid_after:
        print(calendar.timegm(time.timetuple()))
    sys.exit()
now, life = d.datetime.utcnow(), d.timedelta(seconds=int(sys.argv[3]))
new = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), 1,
                              now - hour, now + life, list(old.extensions))
key = s.load_pem_private_key(open(sys.argv[2], "rb").read(), None)
print(new.sign(key, hashes.SHA256()).public_bytes(s.Encoding.PEM).decode())
"#;

fn run_cert_script(node: &Node, args: &[&str]) -> String {
    let member = node.read_record("member");
    let chain = member["chain_pem"].as_str().expect("it has a certificate");
    let mut python = Command::new("/usr/bin/python3");
    let output = run(python.args(["-c", CERT_SCRIPT, chain]).args(args));
    output.ok().to_owned()
}

/// Returns the signing and expiry times of a node's certificate, in Unix seconds.
fn validity(node: &Node) -> (u64, u64) {
    let output = run_cert_script(node, &[]);
    let mut times = output.lines().map(|time| time.parse().expect("seconds"));
    times
        .next()
        .zip(times.next())
        .expect("the script prints two times")
}

/// Replaces a node's certificate with one that is valid for [`CERT_LIFETIME_SECS`], signed by the
/// CA in `ca_dir`.
fn shorten_certificate(node: &mut Node, ca_dir: &Path) {
    node.stop_agent();
    let key = ca_dir.join("ca.key").display().to_string();
    let own = run_cert_script(node, &[&key, &CERT_LIFETIME_SECS.to_string()]);
    let issuer = fs::read_to_string(ca_dir.join("ca.pem")).expect("it was made");
    let mut member = node.read_record("member");
    member["chain_pem"] = format!("{own}\n{issuer}").into();
    node.write_record("member", &member);
    node.start_agent();
}

#[test]
fn certificates_are_renewed_in_the_second_half_of_their_lifetime() {
    let mut cluster = Cluster::start(2, 1);
    let ca_dir = cluster[0].dir();
    let make = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 900 \
                -keyout ca.key -out ca.pem -subj /CN=office";
    run(Command::new("sh").args(["-c", make]).current_dir(&ca_dir)).ok();
    let [root, key] = ["ca.pem", "ca.key"].map(|name| ca_dir.join(name).display().to_string());
    let rotate = [
        "swarm",
        "ca",
        "--rotate",
        "-q",
        "--ca-cert",
        &root,
        "--ca-key",
        &key,
    ];
    cluster[0].docker(&rotate).ok();
    wait_for_new_root(&cluster, &[0, 1, 2]);
    cluster.load("busybox");
    cluster.create_sleepers(0, "s", 3);
    cluster.wait_for_tasks(0, "s", 3, &[]);

    // The leader issues its own certificate. The other manager and the worker request theirs.
    let short = [0, 1, 2].map(|number| {
        shorten_certificate(&mut cluster[number], &ca_dir);
        validity(&cluster[number])
    });
    for (number, (signed, end)) in short.into_iter().enumerate() {
        assert_eq!(end - signed, CERT_LIFETIME_SECS);
        let timeout = Duration::from_secs(2 * CERT_LIFETIME_SECS);
        let (renewed, next_end) = within(timeout, "it has another certificate", || {
            std::thread::sleep(Duration::from_secs(1));
            Some(validity(&cluster[number])).filter(|(_, next_end)| *next_end != end)
        });
        let age = renewed - signed;
        assert!(
            (CERT_LIFETIME_SECS / 2..CERT_LIFETIME_SECS).contains(&age),
            "n{number}: at {age} s"
        );
        assert_eq!(next_end - renewed, 90 * 24 * 3600);
    }
    cluster.write_label(2, "s", "renewed");
    cluster.wait_for_tasks(2, "s", 3, &[]);
}
