//! Names the board from a pattern and its serial number or MAC address.
//!
//! Invariant: an agent that runs in namespaces of its own, as one of several on a machine, changes
//! nothing that it shares with that machine.

use crate::host::addresses::is_container_interface;
use crate::host::sharing::Sharing;
use skep_base::disk::{self, Durability};
use skep_provision::hostname::BoardId;
use std::ffi::CStr;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

const SERIAL_FILE: &str = "/sys/firmware/devicetree/base/serial-number";
const CLOUD_INIT_FILE: &str = "/etc/cloud/cloud.cfg.d/99-skep-hostname.cfg";
/// Maximum number of interface addresses that are searched for a MAC address.
const ADDRESSES_MAX: usize = 4096;
/// The address under which Debian lists the host's own name in /etc/hosts.
const OWN_ADDRESS: &str = "127.0.1.1";

/// Reads the hardware's identifiers. A board without a MAC address gets a random one here.
pub(super) fn read_board_id() -> BoardId {
    let mac = mac_address().unwrap_or_else(|| {
        let mut bytes = [0; 6];
        let _ = rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty());
        bytes
    });
    let mac = mac.map(|byte| format!("{byte:02x}")).concat();
    BoardId::new(fs::read_to_string(SERIAL_FILE).ok(), &mac)
}

/// Returns the MAC address of the first interface by name, which puts Ethernet before Wi-Fi. sysfs
/// may show the interfaces of another network namespace, so this asks the kernel.
fn mac_address() -> Option<[u8; 6]> {
    let mut found = Vec::new();
    let mut list: *mut libc::ifaddrs = std::ptr::null_mut();
    // SAFETY: the list is read only after `getifaddrs` has succeeded and before it is freed. Each
    // entry has a name, and an address of the family AF_PACKET is a `sockaddr_ll`.
    unsafe {
        if libc::getifaddrs(&raw mut list) != 0 {
            return None;
        }
        let entries = std::iter::successors(list.as_ref(), |entry| entry.ifa_next.as_ref());
        for entry in entries.take(ADDRESSES_MAX) {
            let addr = entry.ifa_addr;
            if addr.is_null() || i32::from((*addr).sa_family) != libc::AF_PACKET {
                continue;
            }
            let link = addr.cast::<libc::sockaddr_ll>().read_unaligned();
            let name = CStr::from_ptr(entry.ifa_name).to_string_lossy();
            let [mac @ .., _, _] = link.sll_addr;
            if link.sll_hatype == libc::ARPHRD_ETHER
                && mac != [0; 6]
                && !is_container_interface(&name)
            {
                found.push((!name.starts_with(['e', 'w']), name.into_owned(), mac));
            }
        }
        libc::freeifaddrs(list);
    }
    found.into_iter().min().map(|(_, _, mac)| mac)
}

/// Gives the machine this name, now and for its next boots. Writes nothing if it has the name.
pub(super) fn apply(name: &str) -> io::Result<()> {
    let (may_set_name, may_edit_etc) = Sharing::read().permissions();
    if !may_set_name {
        log::info!("only this node is called {name}: the host name may belong to others too");
    } else if rustix::system::uname().nodename().to_bytes() != name.as_bytes() {
        rustix::system::sethostname(name.as_bytes())?;
        log::info!("this machine is now called {name}");
    }
    if may_edit_etc {
        edit(Path::new("/etc/hosts"), |text| with_own_name(text, name))?;
        edit(Path::new("/etc/hostname"), |_| format!("{name}\n"))?;
        keep_name_from_cloud_init()?;
    }
    Ok(())
}

/// Raspberry Pi's cloud-init would bring Imager's name back at every boot, before Avahi and DHCP
/// announce it.
fn keep_name_from_cloud_init() -> io::Result<()> {
    let path = Path::new(CLOUD_INIT_FILE);
    if path.exists() || !path.parent().is_some_and(Path::exists) {
        return Ok(());
    }
    let text = b"# Written by skep: skep.toml names this board.\npreserve_hostname: true\n";
    disk::write(path, text, Durability::Synced).map_err(|error| io::Error::other(error.message))?;
    fs::set_permissions(path, PermissionsExt::from_mode(0o644))
}

/// Replaces a file atomically and keeps its mode. A system without the file does not need it.
fn edit(path: &Path, change: impl FnOnce(&str) -> String) -> io::Result<()> {
    let Ok(path) = fs::canonicalize(path) else {
        return Ok(());
    };
    let temp_path = path.with_extension("skep-new");
    let replace = || {
        let old = fs::read_to_string(&path)?;
        let new = change(&old);
        if new == old {
            return Ok(());
        }
        let mut file = fs::File::create(&temp_path)?;
        file.set_permissions(fs::metadata(&path)?.permissions())?;
        file.write_all(new.as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, &path)?;
        path.parent().map_or(Ok(()), disk::sync_dir)
    };
    replace().map_err(|error| {
        let _ = fs::remove_file(&temp_path);
        io::Error::other(format!("{}: {error}", path.display()))
    })
}

/// Returns the text of /etc/hosts with an entry for `name`, without which `sudo` complains. The
/// old name stays, because the user may rely on it.
fn with_own_name(hosts: &str, name: &str) -> String {
    let has_name = |line: &str| {
        let entry = line.split('#').next().unwrap_or_default();
        entry.split_whitespace().skip(1).any(|it| it == name)
    };
    match (
        hosts.lines().any(has_name),
        hosts.is_empty() || hosts.ends_with('\n'),
    ) {
        (true, _) => hosts.to_owned(),
        (false, true) => format!("{hosts}{OWN_ADDRESS}\t{name}\n"),
        (false, false) => format!("{hosts}\n{OWN_ADDRESS}\t{name}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_name_is_added_to_the_hosts_file_once() {
        let hosts = with_own_name("127.0.1.1 raspberrypi # pi", "pi");
        assert_eq!(hosts, "127.0.1.1 raspberrypi # pi\n127.0.1.1\tpi\n");
        assert_eq!(with_own_name(&hosts, "pi"), hosts);
    }
}
