//! Seccomp filters. Compiles Docker's default profile or a custom one into a single cBPF program,
//! which the shim's executor installs.
//!
//! The program covers all architectures of this processor family, because a node with a 64-bit
//! kernel also runs 32-bit images such as armhf.
//!
//! Invariant: a syscall from an unknown architecture kills the process. A syscall that no rule
//! names gets the profile's default action, or ENOSYS if the default denies it and it is newer than
//! the profile.

mod assemble;
mod docker;
mod profile;

pub use assemble::{Instruction, compile};
pub(crate) use profile::parse;

use crate::capabilities::Capabilities;

/// `SECCOMP_RET_*`.
pub(super) const KILL_PROCESS: u32 = 0x8000_0000;
pub(super) const KILL_THREAD: u32 = 0;
pub(super) const TRAP: u32 = 0x0003_0000;
pub(super) const ERRNO: u32 = 0x0005_0000;
pub(super) const TRACE: u32 = 0x7ff0_0000;
pub(super) const LOG: u32 = 0x7ffc_0000;
pub(super) const ALLOW: u32 = 0x7fff_0000;

pub(super) const EPERM: u32 = 1;
pub(super) const ENOSYS: u32 = 38;

/// Which filter a container gets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    #[default]
    Unconfined,
    /// Docker's default profile for a process with these capabilities.
    Docker {
        capabilities: Capabilities,
    },
    Profile(Profile),
}

/// A list of rules, and the default action for syscalls that none of them matches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Profile {
    /// `SECCOMP_RET_*` with its data.
    default: u32,
    rules: Vec<Rule>,
}

/// The action to take when one of `syscalls` is made and all `conditions` hold.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Rule {
    syscalls: Vec<String>,
    action: u32,
    conditions: Vec<Condition>,
}

/// A 64-bit comparison of one syscall argument with a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Condition {
    /// The argument's index, 0 to 5.
    argument: u8,
    op: CompareOp,
    value: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompareOp {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    GreaterOrEqual,
    Greater,
    /// The argument ANDed with this mask equals the value.
    Masked(u64),
}

impl Policy {
    /// Returns the profile, or `None` if the container is unconfined.
    pub fn profile(&self) -> Option<Profile> {
        match self {
            Self::Unconfined => None,
            Self::Docker { capabilities } => Some(docker::profile(*capabilities)),
            Self::Profile(profile) => Some(profile.clone()),
        }
    }
}

/// A syscall architecture. Each has an audit number and a column in the syscall table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arch {
    X86_64,
    /// Shares x86_64's audit number and is distinguished by bit 30 of the syscall number.
    X32,
    X86,
    Aarch64,
    Arm,
}

impl Arch {
    pub(super) fn audit(self) -> u32 {
        match self {
            Self::X86_64 | Self::X32 => 0xc000_003e,
            Self::X86 => 0x4000_0003,
            Self::Aarch64 => 0xc000_00b7,
            Self::Arm => 0x4000_0028,
        }
    }

    fn column(self) -> usize {
        match self {
            Self::X86_64 => 0,
            Self::X32 => 1,
            Self::X86 => 2,
            Self::Aarch64 => 3,
            Self::Arm => 4,
        }
    }

    /// Returns the architectures that a kernel of this binary's processor family can run.
    pub fn native() -> &'static [Self] {
        if cfg!(any(target_arch = "aarch64", target_arch = "arm")) {
            &[Self::Aarch64, Self::Arm]
        } else {
            &[Self::X86_64, Self::X32, Self::X86]
        }
    }
}

const SYSCALL_TABLE: &str = include_str!("syscalls.txt");

/// Returns the name and number of every syscall of `arch`.
fn syscalls(arch: Arch) -> impl Iterator<Item = (&'static str, u32)> {
    SYSCALL_TABLE.lines().filter_map(move |line| {
        let mut fields = line.split(' ').filter(|_| !line.starts_with('#'));
        let name = fields.next()?;
        let number = fields.nth(arch.column())?.parse().ok()?;
        Some((name, number))
    })
}
