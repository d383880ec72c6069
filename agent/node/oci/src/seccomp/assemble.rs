//! Compiles seccomp rules into a cBPF program.
//!
//! ```text
//! load arch ─► X86_64? ─► load nr ─► bit 30? ─► x32's tree
//!     │                                └──────► x86_64's tree
//!     └─────► X86? ─► load nr ─► x86's tree …            else kill
//! ```
//! Each tree is a binary search over ranges of syscall numbers that share an action.
//! A syscall takes about eight comparisons, regardless of the profile.

use super::{
    ALLOW, Arch, CompareOp, Condition, ENOSYS, ERRNO, KILL_PROCESS, LOG, Profile, Rule, TRACE,
    syscalls,
};
use std::collections::BTreeMap;

/// `struct sock_filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct Instruction {
    pub code: u16,
    pub jt: u8,
    pub jf: u8,
    pub k: u32,
}

const LOAD: u16 = 0x20;
const AND: u16 = 0x54;
const JUMP: u16 = 0x05;
const JUMP_EQUAL: u16 = 0x15;
const JUMP_GREATER: u16 = 0x25;
const JUMP_GREATER_EQUAL: u16 = 0x35;
const RETURN: u16 = 0x06;

/// Offsets in `struct seccomp_data`.
const NR: u32 = 0;
const ARCH: u32 = 4;
const ARGS: u32 = 16;

/// The bit that distinguishes an x32 syscall number from an x86_64 one.
const X32_BIT: u32 = 0x4000_0000;

/// The first numbers of the x32-specific and ARM-specific syscalls. These numbers do not indicate
/// how new a syscall is.
const X32_PRIVATE_BASE: u32 = 512;
const ARM_PRIVATE_BASE: u32 = 0xf_0000;
/// The action of a `SECCOMP_RET_*` value, without its data.
const ACTION_MASK: u32 = 0xffff_0000;

/// Placeholder jump offsets, patched once their block is complete.
const TO_FAIL: u8 = 255;
const TO_PASS: u8 = 254;

fn instruction(code: u16, k: u32, jt: u8, jf: u8) -> Instruction {
    Instruction { code, jt, jf, k }
}

fn statement(code: u16, k: u32) -> Instruction {
    instruction(code, k, 0, 0)
}

/// Compiles `profile` for all of `arches`. x32 is handled within the x86_64 section.
pub fn compile(profile: &Profile, arches: &[Arch]) -> Vec<Instruction> {
    let mut program = vec![statement(LOAD, ARCH)];
    for arch in arches.iter().filter(|a| **a != Arch::X32) {
        let mut section = vec![statement(LOAD, NR)];
        if *arch == Arch::X86_64 && arches.contains(&Arch::X32) {
            let native = compile_arch(profile, Arch::X86_64);
            section.push(instruction(JUMP_GREATER_EQUAL, X32_BIT, 0, 1));
            section.push(statement(JUMP, native.len() as u32));
            section.extend(native);
            section.push(statement(AND, !X32_BIT));
            section.extend(compile_arch(profile, Arch::X32));
        } else {
            section.extend(compile_arch(profile, *arch));
        }
        program.push(instruction(JUMP_EQUAL, arch.audit(), 1, 0));
        program.push(statement(JUMP, section.len() as u32));
        program.extend(section);
    }
    program.push(statement(RETURN, KILL_PROCESS));
    program
}

/// A range of syscall numbers that starts at `first` and shares the same code.
struct SyscallRange {
    first: u32,
    code: Vec<Instruction>,
}

fn compile_arch(profile: &Profile, arch: Arch) -> Vec<Instruction> {
    let numbers: BTreeMap<&str, u32> = syscalls(arch).collect();
    let mut by_number: BTreeMap<u32, Vec<&Rule>> = BTreeMap::new();
    for rule in &profile.rules {
        for number in rule
            .syscalls
            .iter()
            .filter_map(|call| numbers.get(call.as_str()))
        {
            by_number.entry(*number).or_default().push(rule);
        }
    }
    // As in runc, a syscall newer than the profile fails with ENOSYS, so that C libraries fall back
    // to an older one.
    let private_base = if arch == Arch::X32 {
        X32_PRIVATE_BASE
    } else {
        ARM_PRIVATE_BASE
    };
    let newest = by_number
        .range(..private_base)
        .next_back()
        .map(|(number, _)| *number);
    let denies = ![ALLOW, LOG, TRACE].contains(&(profile.default & ACTION_MASK));
    let fallback = |number: u32| {
        if denies && newest.is_some_and(|newest| number > newest) {
            vec![statement(RETURN, ERRNO | ENOSYS)]
        } else {
            vec![statement(RETURN, profile.default)]
        }
    };
    let mut ranges = vec![SyscallRange {
        first: 0,
        code: fallback(0),
    }];
    let mut start = |first: u32, code: Vec<Instruction>| match ranges.last_mut() {
        Some(last) if last.code == code => {}
        Some(last) if last.first == first => last.code = code,
        _ => ranges.push(SyscallRange { first, code }),
    };
    for (number, rules) in &by_number {
        start(*number, emit_syscall(rules, profile.default));
        if !by_number.contains_key(&(number + 1)) {
            start(number + 1, fallback(number + 1));
        }
    }
    emit_search(&ranges)
}

/// Emits a binary search over `ranges`. Numbers from the start of the middle run upwards take the
/// right branch.
fn emit_search(ranges: &[SyscallRange]) -> Vec<Instruction> {
    let (left, right) = ranges.split_at(ranges.len() / 2);
    let Some(middle) = right.first().filter(|_| !left.is_empty()) else {
        return right
            .first()
            .map(|range| range.code.clone())
            .unwrap_or_default();
    };
    let below = emit_search(left);
    let mut code = vec![
        instruction(JUMP_GREATER_EQUAL, middle.first, 0, 1),
        statement(JUMP, below.len() as u32),
    ];
    if let Ok(offset) = u8::try_from(below.len()) {
        code = vec![instruction(JUMP_GREATER_EQUAL, middle.first, offset, 0)];
    }
    code.extend(below);
    code.extend(emit_search(right));
    code
}

/// Emits the code for one syscall, which applies the first rule whose conditions hold.
/// Unconditional rules come after conditional ones, as in libseccomp.
fn emit_syscall(rules: &[&Rule], default: u32) -> Vec<Instruction> {
    let mut code = Vec::new();
    for rule in rules.iter().filter(|rule| !rule.conditions.is_empty()) {
        let mut block: Vec<Instruction> = Vec::new();
        for condition in &rule.conditions {
            block.extend(emit_comparison(*condition));
        }
        block.push(statement(RETURN, rule.action));
        let length = block.len();
        for (at, instruction) in block.iter_mut().enumerate() {
            for jump in [&mut instruction.jt, &mut instruction.jf] {
                if *jump == TO_FAIL && length < usize::from(TO_PASS) {
                    *jump = (length - at - 1) as u8;
                }
            }
        }
        code.extend(block);
    }
    let unconditional = rules.iter().find(|rule| rule.conditions.is_empty());
    code.push(statement(
        RETURN,
        unconditional.map_or(default, |rule| rule.action),
    ));
    // If every branch returns the same action, skip the argument checks.
    let last = code.last().copied();
    let returns = |i: &&Instruction| i.code == RETURN;
    if code.iter().filter(returns).all(|i| Some(*i) == last) {
        code = last.into_iter().collect();
    }
    code
}

/// Emits one comparison of a 64-bit argument, as two 32-bit halves. Falls through if the condition
/// holds.
fn emit_comparison(condition: Condition) -> Vec<Instruction> {
    let low = ARGS + 8 * u32::from(condition.argument);
    let high = low + 4;
    let halves = |value: u64| ((value >> 32) as u32, value as u32);
    let (value_high, value_low) = halves(condition.value);
    let equal = |k, jt, jf| instruction(JUMP_EQUAL, k, jt, jf);
    let mut code = match condition.op {
        CompareOp::Equal => vec![
            statement(LOAD, high),
            equal(value_high, 0, TO_FAIL),
            statement(LOAD, low),
            equal(value_low, 0, TO_FAIL),
        ],
        CompareOp::NotEqual => vec![
            statement(LOAD, high),
            equal(value_high, 0, TO_PASS),
            statement(LOAD, low),
            equal(value_low, TO_FAIL, 0),
        ],
        CompareOp::Masked(mask) => {
            let (mask_high, mask_low) = halves(mask);
            vec![
                statement(LOAD, high),
                statement(AND, mask_high),
                equal(value_high, 0, TO_FAIL),
                statement(LOAD, low),
                statement(AND, mask_low),
                equal(value_low, 0, TO_FAIL),
            ]
        }
        // The upper halves decide unless they are equal.
        CompareOp::Greater
        | CompareOp::GreaterOrEqual
        | CompareOp::Less
        | CompareOp::LessOrEqual => {
            let (op, pass_if_above) = match condition.op {
                CompareOp::Greater => (JUMP_GREATER, true),
                CompareOp::LessOrEqual => (JUMP_GREATER, false),
                CompareOp::Less => (JUMP_GREATER_EQUAL, false),
                _ => (JUMP_GREATER_EQUAL, true),
            };
            let (above, below) = if pass_if_above {
                (TO_PASS, TO_FAIL)
            } else {
                (TO_FAIL, TO_PASS)
            };
            vec![
                statement(LOAD, high),
                instruction(JUMP_GREATER, value_high, above, 0),
                equal(value_high, 0, below),
                statement(LOAD, low),
                instruction(op, value_low, above, below),
            ]
        }
    };
    let length = code.len();
    for (at, instruction) in code.iter_mut().enumerate() {
        for jump in [&mut instruction.jt, &mut instruction.jf] {
            if *jump == TO_PASS {
                *jump = (length - at - 1) as u8;
            }
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Capabilities;
    use crate::seccomp::{ALLOW, ENOSYS, EPERM, ERRNO, Policy, docker};

    const ALL: [Arch; 5] = [Arch::X86_64, Arch::X32, Arch::X86, Arch::Aarch64, Arch::Arm];

    /// Interprets a cBPF program as the kernel would.
    fn interpret(program: &[Instruction], arch: u32, nr: u32, args: [u64; 6]) -> u32 {
        let word = |offset: u32| match offset {
            NR => nr,
            ARCH => arch,
            _ => {
                let at = (offset - ARGS) as usize;
                (args[at / 8] >> (8 * (at % 8))) as u32
            }
        };
        let mut at = 0_usize;
        let mut a = 0_u32;
        loop {
            let i = program[at];
            let jump = |holds: bool| usize::from(if holds { i.jt } else { i.jf });
            at += 1;
            match i.code {
                LOAD => a = word(i.k),
                AND => a &= i.k,
                JUMP => at += i.k as usize,
                JUMP_EQUAL => at += jump(a == i.k),
                JUMP_GREATER => at += jump(a > i.k),
                JUMP_GREATER_EQUAL => at += jump(a >= i.k),
                RETURN => return i.k,
                other => panic!("not an instruction: {other:#x}"),
            }
        }
    }

    /// Evaluates the rules directly, as a reference for the compiled program.
    fn expected(profile: &Profile, names: &[&str], args: [u64; 6]) -> u32 {
        let holds = |c: &Condition| {
            let argument = args[usize::from(c.argument)];
            match c.op {
                CompareOp::Equal => argument == c.value,
                CompareOp::NotEqual => argument != c.value,
                CompareOp::Less => argument < c.value,
                CompareOp::LessOrEqual => argument <= c.value,
                CompareOp::GreaterOrEqual => argument >= c.value,
                CompareOp::Greater => argument > c.value,
                CompareOp::Masked(mask) => argument & mask == c.value,
            }
        };
        let rules = || {
            profile
                .rules
                .iter()
                .filter(|r| r.syscalls.iter().any(|c| names.contains(&c.as_str())))
        };
        rules()
            .filter(|r| !r.conditions.is_empty())
            .find(|r| r.conditions.iter().all(holds))
            .or_else(|| rules().find(|r| r.conditions.is_empty()))
            .map_or(profile.default, |r| r.action)
    }

    /// Returns all names of a syscall number. A rule for any of them applies.
    fn names(arch: Arch, nr: u32) -> Vec<&'static str> {
        syscalls(arch)
            .filter(|(_, n)| *n == nr)
            .map(|(n, _)| n)
            .collect()
    }

    #[test]
    fn every_call_of_every_architecture_gets_its_rule() {
        let flags = [
            0,
            0x7e02_0000,
            0x1000_0000,
            40,
            41,
            8,
            0xffff_ffff,
            0x28_0000_0000,
        ];
        for capabilities in [0, 0xa804_25fb, Capabilities::SYS_ADMIN.bits, (1 << 41) - 1] {
            let profile = docker::profile(Capabilities { bits: capabilities });
            let program = compile(&profile, &ALL);
            assert!(program.len() < 4096, "{}", program.len());
            for arch in ALL {
                let private = 0xf_0000..0xf_0008;
                let is_named = |nr: &u32| {
                    let names = names(arch, *nr);
                    let mut calls = profile.rules.iter().flat_map(|rule| &rule.syscalls);
                    calls.any(|call| names.contains(&call.as_str()))
                };
                let newest = (0..X32_PRIVATE_BASE).rfind(is_named).unwrap();
                for nr in (0..600).chain(private) {
                    let called = if arch == Arch::X32 { nr | X32_BIT } else { nr };
                    let names = names(arch, nr);
                    let is_too_new = nr > newest && !is_named(&nr);
                    for flag in flags {
                        let args = [flag, 0, 0, 0, 0, 0];
                        assert_eq!(
                            interpret(&program, arch.audit(), called, args),
                            if is_too_new {
                                ERRNO | ENOSYS
                            } else {
                                expected(&profile, &names, args)
                            },
                            "{arch:?} {nr} {flag:#x}"
                        );
                    }
                }
            }
            assert_eq!(interpret(&program, 0xc000_00f3, 0, [0; 6]), KILL_PROCESS);
        }
    }

    #[test]
    fn default_profile_matches_docker_behaviour() {
        let policy = Policy::Docker {
            capabilities: Capabilities { bits: 0xa804_25fb },
        };
        let program = compile(&policy.profile().unwrap(), Arch::native());
        let call = |name: &str, first: u64| {
            let arch = Arch::native()[0];
            let nr = syscalls(arch).find(|(n, _)| *n == name).unwrap().1;
            interpret(&program, arch.audit(), nr, [first, 0, 0, 0, 0, 0])
        };
        for (name, first, action) in [
            ("read", 0, ALLOW),
            ("sethostname", 0, ERRNO | EPERM),
            ("clone3", 0, ERRNO | ENOSYS),
            ("clone", 0x11, ALLOW),
            ("clone", 0x1000_0000, ERRNO | EPERM),
            ("socket", 2, ALLOW),
            ("socket", 40, ERRNO | EPERM),
            ("personality", 0x8, ALLOW),
            ("personality", 0x4, ERRNO | EPERM),
            ("io_uring_setup", 0, ERRNO | EPERM),
            ("keyctl", 0, ERRNO | EPERM),
            ("chroot", 0, ALLOW),
        ] {
            assert_eq!(call(name, first), action, "{name}({first:#x})");
        }
    }

    /// Returns a function that runs the default filter on a syscall and its first argument.
    fn default_filter(arch: Arch, capabilities: Capabilities) -> impl Fn(&str, u64) -> u32 {
        let program = compile(&docker::profile(capabilities), &ALL);
        move |name, first| {
            let (_, nr) = syscalls(arch).find(|(known, _)| *known == name).unwrap();
            let nr = if arch == Arch::X32 { nr | X32_BIT } else { nr };
            interpret(&program, arch.audit(), nr, [first, 0, 0, 0, 0, 0])
        }
    }

    #[test]
    fn no_architecture_or_capability_opens_a_socket_family_that_docker_refuses() {
        let refused = [3, 4, 5, 6, 11, 12, 19, 20, 23, 25, 34, 37, 38, 40];
        let action = |is_allowed| if is_allowed { ALLOW } else { ERRNO | EPERM };
        for arch in ALL {
            for bits in [0, (1 << 41) - 1] {
                let call = default_filter(arch, Capabilities { bits });
                for family in 0..64 {
                    let is_allowed = family <= 45 && !refused.contains(&family);
                    let context = format!("{arch:?}, family {family}");
                    assert_eq!(call("socket", family), action(is_allowed), "{context}");
                    let has_pairs = family == 1 || family == 30;
                    assert_eq!(call("socketpair", family), action(has_pairs), "{context}");
                }
                // The kernel ignores the upper half, and would see AF_ALG and AF_VSOCK.
                for family in [38, 40] {
                    assert_eq!(call("socket", (1 << 32) | family), ERRNO | EPERM);
                }
            }
        }
    }

    #[test]
    fn socketcall_uses_sockets_but_creates_none() {
        let call = default_filter(Arch::X86, Capabilities { bits: 0 });
        for operation in 1..=20 {
            let creates = operation == 1 || operation == 8;
            let action = if creates { ERRNO | ENOSYS } else { ALLOW };
            assert_eq!(call("socketcall", operation), action, "{operation}");
            if creates {
                assert_eq!(call("socketcall", (1 << 32) | operation), action);
            }
        }
    }

    #[test]
    fn recent_syscalls_need_the_capabilities_that_docker_asks_for() {
        for arch in ALL {
            let plain = default_filter(arch, Capabilities { bits: 0 });
            let admin = default_filter(arch, Capabilities::SYS_ADMIN);
            for name in ["listmount", "statmount", "mseal", "getxattrat"] {
                assert_eq!(plain(name, 0), ALLOW, "{arch:?} {name}");
            }
            for name in ["lsm_get_self_attr", "lsm_list_modules", "lsm_set_self_attr"] {
                assert_eq!(plain(name, 0), ERRNO | EPERM, "{arch:?} {name}");
                assert_eq!(admin(name, 0), ALLOW, "{arch:?} {name}");
            }
        }
    }

    #[test]
    fn all_comparisons_see_all_64_bits() {
        let numbers = [0, 1, 5, 0xffff_ffff, 1 << 32, (1 << 32) + 5, u64::MAX];
        let ops = [
            CompareOp::Equal,
            CompareOp::NotEqual,
            CompareOp::Less,
            CompareOp::LessOrEqual,
            CompareOp::GreaterOrEqual,
            CompareOp::Greater,
            CompareOp::Masked(0xff_0000_00ff),
        ];
        for op in ops {
            for value in numbers {
                let condition = |argument| Condition {
                    argument,
                    op,
                    value,
                };
                let profile = Profile {
                    default: ERRNO | EPERM,
                    rules: vec![Rule {
                        syscalls: vec!["read".to_owned()],
                        action: ALLOW,
                        conditions: vec![condition(1), condition(5)],
                    }],
                };
                let program = compile(&profile, &[Arch::Aarch64]);
                for argument in numbers {
                    let args = [9, argument, 9, 9, 9, argument];
                    assert_eq!(
                        interpret(&program, Arch::Aarch64.audit(), 63, args),
                        expected(&profile, &["read"], args),
                        "{argument:#x} {op:?} {value:#x}"
                    );
                }
            }
        }
    }
}
