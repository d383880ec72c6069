//! The architectures that skep is released for, and how to tell them from a program.

use std::fmt;

/// Bytes of an ELF header that [`Arch::of_elf`] needs.
pub const ELF_HEAD_BYTES: u64 = 40;

const EM_ARM: u16 = 40;
const EM_X86_64: u16 = 62;
const EM_AARCH64: u16 = 183;
const EF_ARM_ABI_FLOAT_HARD: u16 = 0x400;

/// An architecture, displayed under Debian's name for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arch {
    Arm64,
    Armhf,
    Amd64,
}

impl Arch {
    /// Returns `None` for other architectures, such as Debian's `armel`, and for other files.
    pub fn of_elf(head: &[u8]) -> Option<Self> {
        let [0x7f, b'E', b'L', b'F', class, 1, ..] = *head else {
            return None;
        };
        let field = |at: usize| Some(u16::from_le_bytes(*head.get(at..)?.first_chunk()?));
        match (class, field(18)?) {
            (2, EM_AARCH64) => Some(Self::Arm64),
            (2, EM_X86_64) => Some(Self::Amd64),
            (1, EM_ARM) if field(36)? & EF_ARM_ABI_FLOAT_HARD != 0 => Some(Self::Armhf),
            _ => None,
        }
    }

    /// Returns the name that release archives use.
    pub fn name(self) -> &'static str {
        match self {
            Self::Arm64 => "arm64",
            Self::Armhf => "armhf",
            Self::Amd64 => "amd64",
        }
    }
}

impl fmt::Display for Arch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
