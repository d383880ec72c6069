//! A virtual machine that resembles a Raspberry Pi: see `tests/guest/image`.
//!
//! QEMU, the DHCP server and ssh run in the network namespace of a [`Lan`], so
//! the guest has no route out of it. Dropping a [`Guest`] ends its processes and
//! deletes its disk, and prints its console if the test failed. An oops of its
//! kernel fails the test at once.

use crate::background::Background;
use crate::cleanup::{self, ResourceName};
use crate::console;
use crate::lan::Lan;
use crate::program::{CmdOutput, run, run_with_timeout};
use crate::wait::within;
use crate::{root, skep, target, write_script};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// Limit for a boot, a shutdown or a command. Without KVM, a boot takes minutes
/// on a busy machine.
pub const GUEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The FAT partition, in the notation of mtools.
const BOOT_PARTITION: &str = "@@8192S";

/// A busy host can stall a guest for a minute, which a card's kernel must not take for a lockup.
const LOCKUP_WORDS: &str = "watchdog_thresh=60 rcupdate.rcu_cpu_stall_timeout=120 ";

/// Reserves memory for ramoops on x86-64, as the firmware's overlay does on a Pi.
const RAMOOPS_WORDS: &str = "memmap=1M$0x10000000 ramoops.mem_address=0x10000000 \
    ramoops.mem_size=0x10000 ramoops.record_size=0x4000 ramoops.console_size=0 \
    ramoops.ftrace_size=0 ramoops.pmsg_size=0 ";

/// An operating system and its machine, as `tests/guest/image` builds them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Bookworm,
    /// With all that Raspberry Pi OS runs, as far as Debian has it.
    Trixie,
    /// Debian 13 with Docker and Compose.
    Docker,
    /// Debian 13 on a Cortex-A76 with 16 KiB pages. It has no ssh.
    Pi5,
}

impl System {
    /// Returns its disk image.
    pub fn image(self) -> PathBuf {
        self.artifact("disk.img")
    }

    fn machine_options(self) -> &'static [&'static str] {
        match self {
            Self::Bookworm | Self::Trixie | Self::Docker => &[
                "-cpu",
                "qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+popcnt",
            ],
            Self::Pi5 => &["-M", "virt", "-cpu", "cortex-a76"],
        }
    }

    fn artifact(self, name: &str) -> PathBuf {
        let system = format!("{self:?}").to_lowercase();
        let path = target().join("guest").join(system).join(name);
        let shown = path.display();
        assert!(path.exists(), "{shown} is missing: run tests/guest/image");
        path
    }
}

/// The Ethernet adapters with which a guest boots.
#[derive(Clone, Copy, Debug, Default)]
pub struct Adapters {
    /// `eth0` has a carrier and nobody behind it, and the LAN is on `eth1`.
    pub has_idle_first: bool,
    /// The LAN's adapter has another MAC address, as after the card has moved.
    pub is_other_board: bool,
}

/// A guest with its own disk.
pub struct Guest {
    system: System,
    name: ResourceName,
    /// Its place among the guests of its LAN, from 0.
    number: u8,
    qemu_options: &'static [&'static str],
    qemu: Option<Background>,
    pub adapters: Adapters,
    /// From the next power-on, a panic of the kernel does not fail the test. The guest then restarts
    /// within QEMU, so that its memory outlasts the restart as a board's does.
    pub may_panic: bool,
    dhcp: Option<Arc<Background>>,
    lan: Arc<Lan>,
}

impl Guest {
    /// Boots a fresh copy of the disk on a LAN of its own, and waits for ssh.
    ///
    /// # Panics
    /// When the image is missing or the guest does not boot.
    pub fn start() -> Self {
        Self::start_with(System::Bookworm, &[])
    }

    /// Like `start`, for another system that has ssh.
    ///
    /// # Panics
    /// When the image is missing or the guest does not boot.
    pub fn start_system(system: System) -> Self {
        Self::start_with(system, &[])
    }

    /// Like `start`, with a clock that advances by 1 ns for each instruction. The guest's programs
    /// then see a CPU like a board's, however slow the emulation is.
    ///
    /// # Panics
    /// When the image is missing or the guest does not boot.
    pub fn start_with_instruction_clock() -> Self {
        Self::start_with(System::Bookworm, &["-icount", "shift=0"])
    }

    fn start_with(system: System, qemu_options: &'static [&'static str]) -> Self {
        let [mut guest] = Self::without_disks_of(system);
        guest.qemu_options = qemu_options;
        guest.boot_fresh_disk()
    }

    /// Like `start_system`, on a LAN that has no other guest.
    ///
    /// # Panics
    /// When the image is missing or the guest does not boot.
    pub fn start_in(lan: &Arc<Lan>, system: System) -> Self {
        let [guest] = Self::without_disks_in(lan, system);
        guest.boot_fresh_disk()
    }

    fn boot_fresh_disk(mut self) -> Self {
        let mut copy = Command::new("cp");
        copy.arg("--sparse=always")
            .args([self.system.image(), self.disk()]);
        run_with_timeout(GUEST_TIMEOUT, &mut copy).ok();
        self.boot();
        self
    }

    /// Connects guests to one new LAN. Write each one's [`Self::disk`], then power it on.
    ///
    /// # Panics
    /// When the LAN cannot be set up.
    pub fn without_disks<const N: usize>() -> [Self; N] {
        Self::without_disks_of(System::Bookworm)
    }

    /// Like `without_disks`, for another system.
    ///
    /// # Panics
    /// When the LAN cannot be set up.
    pub fn without_disks_of<const N: usize>(system: System) -> [Self; N] {
        Self::without_disks_in(&Arc::new(Lan::new()), system)
    }

    /// Like `without_disks_of`, on a LAN that has no other guest.
    ///
    /// # Panics
    /// When the LAN cannot be set up.
    pub fn without_disks_in<const N: usize>(lan: &Arc<Lan>, system: System) -> [Self; N] {
        let names: [_; N] = std::array::from_fn(|_| cleanup::claim("guest"));
        let mut dnsmasq = lan.command(&["dnsmasq", "--no-daemon", "--conf-file=/dev/null"]);
        dnsmasq.args(["--no-resolv", "--no-hosts", "--interface=br0"]);
        dnsmasq.arg(format!("--dhcp-range={},static", address(0)));
        let leases = names[0].dir().join("leases");
        dnsmasq.arg(format!("--dhcp-leasefile={}", leases.display()));
        for (number, name) in (0..).zip(&names) {
            write_ssh_wrapper(&name.dir(), &address(number), &system.artifact("key"));
            let tap = "ip tuntap add $0 mode tap && ip link set $0 master br0 up";
            lan.run(&["sh", "-c", tap, &format!("tap{number}")]).ok();
            dnsmasq.arg(format!("--dhcp-host={},{}", mac(number), address(number)));
        }
        let dhcp = Arc::new(Background::start(&mut dnsmasq));
        let mut count = 0;
        names.map(|name| {
            count += 1;
            Self {
                system,
                name,
                number: count - 1,
                qemu_options: &[],
                qemu: None,
                adapters: Adapters::default(),
                may_panic: false,
                dhcp: Some(Arc::clone(&dhcp)),
                lan: Arc::clone(lan),
            }
        })
    }

    /// Returns the disk image of [`System::Bookworm`].
    pub fn image() -> PathBuf {
        System::Bookworm.image()
    }

    /// Returns the guest's own disk. Its directory is removed with the guest.
    pub fn disk(&self) -> PathBuf {
        self.name.dir().join("disk.img")
    }

    /// Returns the argument of mtools' `-i` for the disk's FAT partition.
    pub fn boot_partition(&self) -> String {
        format!("{}{BOOT_PARTITION}", self.disk().display())
    }

    fn boot(&mut self) {
        self.power_on();
        self.wait_for_ssh();
    }

    /// Starts QEMU as the Pi's firmware starts Linux: with the kernel command
    /// line from the FAT partition.
    pub fn power_on(&mut self) {
        let disk = self.disk().display().to_string();
        let partition = self.boot_partition();
        let number = self.number;
        let mac = mac(self.number + if self.adapters.is_other_board { 100 } else { 0 });
        let idle_adapter = [
            "-netdev",
            "hubport,id=idle,hubid=0",
            "-device",
            "virtio-net-pci,netdev=idle,mac=52:54:00:00:02:01,romfile=",
        ];
        let cmdline = run(Command::new("mtype").args(["-i", &partition, "::cmdline.txt"]));
        let mut cmdline = cmdline.ok().to_owned();
        // A Pi's firmware adds this word, and only a Pi's kernel knows the one that overrules it.
        if self.system == System::Trixie && !cmdline.contains("cgroup_enable=memory") {
            cmdline.insert_str(0, "cgroup_disable=memory ");
        }
        cmdline.insert_str(0, LOCKUP_WORDS);
        if self.may_panic {
            cmdline.insert_str(0, RAMOOPS_WORDS);
        }
        let mut qemu = self.lan.command(&[]);
        qemu.arg(self.system.artifact("qemu"))
            .args(["-nodefaults", "-display", "none"])
            .args((!self.may_panic).then_some("-no-reboot"))
            .args(["-serial", "stdio", "-m", "512", "-smp", "1"])
            .args(["-accel", "tcg,tb-size=1024"])
            .args(self.system.machine_options())
            .args(self.qemu_options)
            .args(["-append", &cmdline])
            .args([
                "-drive",
                &format!("file={disk},format=raw,if=virtio,cache=unsafe"),
            ])
            .args(idle_adapter.iter().filter(|_| self.adapters.has_idle_first))
            .args([
                "-netdev",
                &format!("tap,id=lan,ifname=tap{number},script=no,downscript=no"),
            ])
            .args([
                "-device",
                &format!("virtio-net-pci,netdev=lan,mac={mac},romfile="),
            ])
            .args(["-device", "virtio-rng-pci"]);
        qemu.arg("-kernel").arg(self.system.artifact("vmlinuz"));
        qemu.arg("-initrd").arg(self.system.artifact("initrd"));
        self.qemu = Some(if self.may_panic {
            Background::start(&mut qemu)
        } else {
            console::start_watched(&mut qemu)
        });
    }

    /// Ends the LAN's DHCP and name server, unless another guest shares it.
    pub fn stop_dhcp(&mut self) {
        drop(self.dhcp.take());
    }

    /// Kills QEMU. The guest loses all that it has not written to its disk.
    pub fn cut_power(&mut self) {
        console::check();
        self.qemu = None;
    }

    /// Waits until the guest accepts ssh.
    ///
    /// # Panics
    /// When it does not, or QEMU exits.
    pub fn wait_for_ssh(&mut self) {
        within(GUEST_TIMEOUT, "the guest accepts ssh", || {
            assert!(!self.is_off(), "QEMU exited during the boot");
            (self.ssh("true").code == 0).then_some(())
        });
    }

    /// Returns whether QEMU has ended, as it does when the guest halts or reboots.
    pub fn is_off(&mut self) -> bool {
        self.qemu.as_mut().is_none_or(Background::has_exited)
    }

    /// Reboots through systemd and waits for ssh.
    ///
    /// # Panics
    /// When the guest does not shut down or boot.
    pub fn reboot(&mut self) {
        self.restart_by("reboot");
    }

    /// Powers off through systemd, boots again and waits for ssh.
    ///
    /// # Panics
    /// When the guest does not shut down or boot.
    pub fn power_cycle(&mut self) {
        self.restart_by("poweroff");
    }

    /// Returns the guest's LAN, on which other nodes can be started.
    pub fn lan(&self) -> &Arc<Lan> {
        &self.lan
    }

    fn restart_by(&mut self, verb: &str) {
        // The connection may close before ssh receives the exit status.
        self.ssh(&format!("sudo systemctl {verb}"));
        self.follow_reboot();
    }

    /// Waits for the guest to shut down by itself, boots it again and waits for ssh.
    ///
    /// # Panics
    /// When the guest does not shut down or boot.
    pub fn follow_reboot(&mut self) {
        within(GUEST_TIMEOUT, "the guest shuts down", || {
            self.is_off().then_some(())
        });
        self.boot();
    }

    /// Runs a shell command on the guest as the user `pi`.
    #[track_caller]
    pub fn ssh(&self, command: &str) -> CmdOutput {
        run_with_timeout(GUEST_TIMEOUT, self.on_lan("ssh").args(["guest", command]))
    }

    /// Runs skep's client on the host against the guest, through `ssh://`.
    #[track_caller]
    pub fn skep(&self, arguments: &[&str]) -> CmdOutput {
        let mut client = self.on_lan(skep());
        client.args(["-H", "ssh://guest"]).args(arguments);
        run_with_timeout(GUEST_TIMEOUT, &mut client)
    }

    /// Runs `cross/install` with the binary under test.
    #[track_caller]
    pub fn install(&self, flags: &[&str]) -> CmdOutput {
        let mut install = self.on_lan(root().join("cross/install"));
        install.env("SKEP_BIN", skep()).args(flags).arg("guest");
        run_with_timeout(GUEST_TIMEOUT, &mut install)
    }

    /// Returns a directory on the host that is deleted with the guest.
    pub fn files(&self) -> PathBuf {
        let dir = self.name.dir().join("files");
        fs::create_dir_all(&dir).expect("a directory can be created");
        dir
    }

    /// Copies a file of the host to the guest, as the user `pi`.
    #[track_caller]
    pub fn put_file(&self, file: &Path, to: &str) {
        let mut copy = self.on_lan("sh");
        copy.args(["-c", r#"ssh guest "cat >$1" <"$0""#]);
        run_with_timeout(GUEST_TIMEOUT, copy.arg(file).arg(to)).ok();
    }

    /// Requests `/` from a port of the guest.
    #[track_caller]
    pub fn http_get(&self, port: u16) -> CmdOutput {
        let address = address(self.number);
        self.lan.get(&format!("http://{address}:{port}/"))
    }

    /// A command on the LAN for which `ssh guest` logs in to the guest.
    fn on_lan(&self, program: impl AsRef<Path>) -> Command {
        let path = std::env::var("PATH").unwrap_or_default();
        let mut command = self.lan.command(&[]);
        command.env("PATH", format!("{}:{path}", self.name.dir().display()));
        command.arg(program.as_ref());
        command
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        let late_fault = console::watched_fault();
        if let Some(qemu) = self.qemu.take()
            && (std::thread::panicking() || late_fault.is_some())
        {
            let console = qemu.output();
            eprintln!("-- the guest's console\n{console}\n--");
            let seconds = match console::kernel_fault(&console) {
                Some(_) => "5",
                None => "60",
            };
            // `Self::ssh` panics at its timeout, and a second panic would abort the test's clean-up.
            let mut ssh = self.on_lan("timeout");
            ssh.args([
                seconds,
                "ssh",
                "guest",
                "uptime; sudo journalctl -u skep -n 60",
            ]);
            if let Ok(output) = ssh.output() {
                let journal = String::from_utf8_lossy(&output.stdout);
                eprintln!("-- the end of the guest's agent's log\n{journal}--");
            }
        }
        self.name.tear_down();
        self.name.release();
        if let Some(fault) = late_fault {
            panic!("a guest's kernel has failed: {fault}");
        }
    }
}

fn mac(number: u8) -> String {
    format!("52:54:00:00:00:{:02x}", 1 + number)
}

fn address(number: u8) -> String {
    format!("10.77.0.{}", 100 + number)
}

/// Writes an `ssh` into `directory` that ignores the user's own configuration.
fn write_ssh_wrapper(directory: &Path, address: &str, key: &Path) {
    let script = format!(
        "exec /usr/bin/ssh -F none -i '{}' -oHostName={address} -oUser=pi \
         -oBatchMode=yes -oIdentitiesOnly=yes -oStrictHostKeyChecking=no \
         -oUserKnownHostsFile=/dev/null -oLogLevel=ERROR -oConnectTimeout=120 \
         -oServerAliveInterval=10 \"$@\"",
        key.display()
    );
    write_script(&directory.join("ssh"), &script);
}
