//! Device rules for cgroup v2, which has no device controller. The rules are compiled to an eBPF
//! program that the kernel runs whenever a device node is opened or created.
//!
//! Docker's default capabilities allow `mknod`, so without this program a container could open the
//! host's disks.

use crate::{cgroup, sys};
use oci_spec::runtime::{LinuxDeviceCgroup, LinuxDeviceType, Spec};
use std::path::Path;

/// Attaches the device rules of `spec` to the container's cgroup. Call this between create and
/// start. Returns a warning if the program cannot be attached.
pub(crate) fn apply_rules(cgroup_path: &Path, spec: &Spec) -> Option<String> {
    let resources = spec.linux().as_ref()?.resources().as_ref()?;
    let rules = resources.devices().as_ref()?;
    let dir = cgroup::unified_dir(cgroup_path)?;
    let attach = || -> std::io::Result<()> {
        let dir: std::os::fd::OwnedFd = std::fs::File::open(&dir)?.into();
        sys::attach_device_program(&dir, &compile(rules))
    };
    attach().err().map(|e| {
        format!(
            "Your kernel does not support cgroup device programs ({e}). Device rules discarded."
        )
    })
}

/// Returns true if the kernel accepts cgroup device programs.
pub(crate) fn is_supported() -> bool {
    sys::load_device_program(&compile(&[])).is_ok()
}

const R1: u64 = 1;
const R2: u64 = 2;
const R3: u64 = 3;
const R4: u64 = 4;
const R5: u64 = 5;
const R6: u64 = 6;

/// Encodes an eBPF instruction. Bits: opcode 8, destination 4, source 4, offset 16, immediate 32.
fn op(code: u64, dst: u64, src: u64, offset: i16, immediate: i32) -> u64 {
    code | dst << 8 | src << 12 | u64::from(offset as u16) << 16 | u64::from(immediate as u32) << 32
}

/// Encodes a 32-bit load from the context (`struct bpf_cgroup_dev_ctx`).
fn load(dst: u64, offset: i16) -> u64 {
    op(0x61, dst, R1, offset, 0)
}

/// Encodes a jump that is taken if `register` differs from `number`.
fn jump_ne(register: u64, number: i32) -> u64 {
    op(0x55, register, 0, 0, number)
}

fn is_jump(word: u64) -> bool {
    matches!(word & 0xff, 0x55 | 0x15)
}

/// Compiles the rules. The last matching rule wins, as in cgroup v1, so the program checks them in
/// reverse order.
fn compile(rules: &[LinuxDeviceCgroup]) -> Vec<u64> {
    // access_type: type in the lower half, access in the upper.
    let mut code = vec![
        load(R2, 0),
        op(0xbf, R3, R2, 0, 0),
        op(0x57, R2, 0, 0, 0xffff),
        op(0x77, R3, 0, 0, 16),
        load(R4, 4),
        load(R5, 8),
    ];
    for rule in rules.iter().rev() {
        let block = compile_rule(rule);
        let is_conditional = block.iter().any(|word| is_jump(*word));
        code.extend(block);
        if !is_conditional {
            // This rule matches everything, and the verifier rejects unreachable code.
            return code;
        }
    }
    code.extend([op(0xb7, 0, 0, 0, 0), op(0x95, 0, 0, 0, 0)]);
    code
}

fn compile_rule(rule: &LinuxDeviceCgroup) -> Vec<u64> {
    let number = |number: Option<i64>| i32::try_from(number?).ok().filter(|n| *n >= 0);
    let mut code = Vec::new();
    match rule.typ() {
        Some(LinuxDeviceType::B) => code.push(jump_ne(R2, 1)),
        Some(LinuxDeviceType::C) => code.push(jump_ne(R2, 2)),
        _ => {}
    }
    let access = match rule.access().as_deref().unwrap_or_default() {
        "" => "rwm",
        given => given,
    };
    let bits = [('m', 1), ('r', 2), ('w', 4)];
    let mask: i32 = bits
        .iter()
        .filter(|(c, _)| access.contains(*c))
        .map(|(_, bit)| bit)
        .sum();
    let allow = rule.allow();
    if mask != 7 {
        // An allow rule must cover all requested access bits; a deny rule matches on any.
        code.push(op(0xbf, R6, R3, 0, 0));
        if allow {
            code.push(op(0x57, R6, 0, 0, !mask));
            code.push(jump_ne(R6, 0));
        } else {
            code.push(op(0x57, R6, 0, 0, mask));
            code.push(op(0x15, R6, 0, 0, 0));
        }
    }
    if let Some(major) = number(rule.major()) {
        code.push(jump_ne(R4, major));
    }
    if let Some(minor) = number(rule.minor()) {
        code.push(jump_ne(R5, minor));
    }
    code.push(op(0xb7, 0, 0, 0, i32::from(allow)));
    code.push(op(0x95, 0, 0, 0, 0));
    // Point every conditional jump at the end of the block.
    let length = code.len();
    for (at, instruction) in code.iter_mut().enumerate() {
        if is_jump(*instruction) {
            *instruction |= ((length - at - 1) as u64) << 16;
        }
    }
    code
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn rule(json: Value) -> LinuxDeviceCgroup {
        serde_json::from_value(json).unwrap()
    }

    /// Interprets the eBPF instructions that this module emits.
    fn interpret(code: &[u64], kind: u64, access: u64, major: u64, minor: u64) -> bool {
        let context = [access << 16 | kind, major, minor];
        let mut registers = [0_u64; 7];
        let mut at = 0;
        loop {
            let word = code[at];
            let dst = (word >> 8 & 15) as usize;
            let src = (word >> 12 & 15) as usize;
            let offset = (word >> 16 & 0xffff) as usize;
            let immediate = i64::from((word >> 32) as u32 as i32) as u64;
            at += 1;
            match word & 0xff {
                0x61 => registers[dst] = context[offset / 4],
                0xbf => registers[dst] = registers[src],
                0x57 => registers[dst] &= immediate,
                0x77 => registers[dst] >>= immediate,
                0xb7 => registers[dst] = immediate,
                0x55 if registers[dst] != immediate => at += offset,
                0x15 if registers[dst] == immediate => at += offset,
                0x55 | 0x15 => {}
                0x95 => return registers[0] == 1,
                other => panic!("not an instruction: {other:#x}"),
            }
        }
    }

    #[test]
    fn the_last_matching_rule_wins() {
        const BLOCK: u64 = 1;
        const CHAR: u64 = 2;
        let code = compile(&[
            rule(json!({"allow": false, "access": "rwm"})),
            rule(json!({"allow": true, "type": "c", "access": "m"})),
            rule(json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rwm"})),
            rule(json!({"allow": true, "type": "c", "major": 136, "access": "rw"})),
            rule(json!({"allow": false, "type": "c", "major": 136, "minor": 9, "access": "w"})),
        ]);
        assert!(interpret(&code, CHAR, 6, 1, 3));
        assert!(interpret(&code, CHAR, 1, 8, 0));
        assert!(!interpret(&code, CHAR, 2, 8, 0));
        assert!(!interpret(&code, BLOCK, 1, 8, 0));
        assert!(interpret(&code, CHAR, 6, 136, 0));
        assert!(!interpret(&code, CHAR, 7, 136, 0));
        assert!(interpret(&code, CHAR, 2, 136, 9));
        assert!(!interpret(&code, CHAR, 6, 136, 9));
        let all = compile(&[rule(json!({"allow": true, "access": "rwm"}))]);
        assert!(interpret(&all, BLOCK, 7, 8, 1));
    }

    /// Needs root and a cgroup v2 mount.
    #[test]
    #[ignore = "needs root"]
    fn the_kernel_accepts_the_device_program() {
        skep_compat::require_root();
        let root = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"]
            .into_iter()
            .find(|r| Path::new(r).join("cgroup.controllers").exists())
            .expect("this test needs a mounted cgroup v2 hierarchy");
        let dir = Path::new(root).join(format!("skep-devices-{}", std::process::id()));
        std::fs::create_dir(&dir).unwrap();
        let fd = std::fs::File::open(&dir).unwrap().into();
        let rules = [
            rule(json!({"allow": false, "access": "rwm"})),
            rule(json!({"allow": true, "type": "c", "major": 1, "minor": 3, "access": "rw"})),
        ];
        let attached = sys::attach_device_program(&fd, &compile(&rules));
        drop(fd);
        std::fs::remove_dir(&dir).unwrap();
        attached.unwrap();
    }
}
