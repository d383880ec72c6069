//! Socket options that rustix lacks.

use libc::c_int;
use std::io;
use std::os::fd::{AsFd, AsRawFd};

/// A value that a packet must have at an offset. The kernel's `SKF_*` offsets are negative.
#[derive(Clone, Copy)]
pub enum Field {
    Byte(i32, u8),
    /// In network byte order.
    Word(i32, u32),
}

/// Sets an option whose value is an int.
pub fn set_int(socket: impl AsFd, level: c_int, option: c_int, value: c_int) -> io::Result<()> {
    set(socket, level, option, &value)
}

/// Attaches a filter that drops a packet unless it has all of `fields`.
pub fn accept_only(socket: impl AsFd, fields: &[Field]) -> io::Result<()> {
    let instruction = |code: u32, jt, k| libc::sock_filter {
        code: code as u16,
        jt,
        jf: 0,
        k,
    };
    let tests = fields.iter().flat_map(|field| {
        let (size, offset, value) = match *field {
            Field::Byte(offset, value) => (libc::BPF_B, offset, value.into()),
            Field::Word(offset, value) => (libc::BPF_W, offset, value),
        };
        [
            instruction(
                libc::BPF_LD | size | libc::BPF_ABS,
                0,
                offset.cast_unsigned(),
            ),
            instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, value),
            instruction(libc::BPF_RET, 0, 0),
        ]
    });
    let mut code: Vec<_> = tests
        .chain([instruction(libc::BPF_RET, 0, u32::MAX)])
        .collect();
    let program = libc::sock_fprog {
        len: code.len() as u16,
        filter: code.as_mut_ptr(),
    };
    set(socket, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
}

fn set<T>(socket: impl AsFd, level: c_int, option: c_int, value: &T) -> io::Result<()> {
    let socket = socket.as_fd().as_raw_fd();
    let size = size_of::<T>() as libc::socklen_t;
    // SAFETY: the socket is open, and the kernel only reads `value`, which is passed with its size.
    match unsafe {
        libc::setsockopt(
            socket,
            level,
            option,
            std::ptr::from_ref(value).cast(),
            size,
        )
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
