//! Measures as on a CPU without SHA instructions, such as that of a Raspberry Pi 3 or 4.

use std::{env, fs};

/// The second to fourth instruction of ring's `sha256_block_data_order_hw`.
const WITH_SHA: &[u8] = b"\xf3\x0f\x6f\x0f\xf3\x0f\x6f\x57\x10\x66\x0f\x6f\xb9\x80\x01\0\0";
/// The start of `sha256_block_data_order_ssse3`, which follows it and takes the same arguments.
const WITHOUT_SHA: &[u8] =
    b"\x48\x89\xe0\x53\x55\x41\x54\x41\x55\x41\x56\x41\x57\x48\xc1\xe2\x04\x48\x83\xec\x60";
/// The opcode of `jmp rel32`, and that instruction's length.
const JUMP: u8 = 0xe9;
const JUMP_BYTES: usize = 5;

/// Applies `SKEP_WITHOUT_SHA`, and returns whether skep and Docker will use SHA instructions. Call
/// it before any thread starts.
pub(crate) fn prepare() -> bool {
    let cpu = fs::read_to_string("/proc/cpuinfo").expect("the kernel describes the CPU");
    let has_sha = cpu
        .split_whitespace()
        .any(|flag| ["sha_ni", "sha2"].contains(&flag));
    if !has_sha || env::var_os("SKEP_WITHOUT_SHA").is_none() {
        return has_sha;
    }
    // `Dockerd` sets Go's switch. ring has none, so in a copy of skep one function jumps to the other.
    let original = skep_tests::skep();
    let mut program = fs::read(&original).expect("skep can be read");
    let start = find(&program, WITH_SHA);
    let distance = find(&program[start + JUMP_BYTES..], WITHOUT_SHA);
    let distance = u32::try_from(distance).expect("the functions are neighbours");
    program[start] = JUMP;
    program[start + 1..start + JUMP_BYTES].copy_from_slice(&distance.to_le_bytes());
    let changed = skep_tests::target().join("skep-without-sha");
    fs::copy(&original, &changed).expect("skep can be copied");
    fs::write(&changed, program).expect("the copy can be written");
    // SAFETY: no other thread runs yet.
    unsafe { env::set_var("SKEP_BIN", changed) };
    false
}

fn find(program: &[u8], code: &[u8]) -> usize {
    let start = program.windows(code.len()).position(|bytes| bytes == code);
    start.expect("skep is for x86-64, and has ring's functions for SHA-256")
}
