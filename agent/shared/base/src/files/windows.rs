//! Files and directories on Windows. See `unix.rs` for what each function does.

use std::fs::{self, File};
use std::io;
use std::os::windows::ffi::OsStrExt as _;
use std::os::windows::io::FromRawHandle as _;
use std::path::Path;
use std::ptr::null_mut;
use windows_sys::Win32::Foundation::{
    GENERIC_READ, GENERIC_WRITE, HANDLE, INVALID_HANDLE_VALUE, LocalFree,
};
use windows_sys::Win32::Security::Authorization::{
    ConvertSidToStringSidA, ConvertStringSecurityDescriptorToSecurityDescriptorA, SDDL_REVISION_1,
};
use windows_sys::Win32::Security::{
    GetTokenInformation, SECURITY_ATTRIBUTES, TOKEN_USER, TokenUser,
};
use windows_sys::Win32::Storage::FileSystem::{
    CREATE_NEW, CreateDirectoryW, CreateFileW, FILE_SHARE_DELETE, FILE_SHARE_READ, FILE_SHARE_WRITE,
};

/// The value of `GetCurrentProcessToken`, an inline function.
const PROCESS_TOKEN: HANDLE = -4_isize as HANDLE;

/// Turns the `BOOL` of a call into its error.
pub fn check(succeeded: i32) -> io::Result<()> {
    match succeeded {
        0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Returns a path as terminated UTF-16.
pub fn wide(path: &Path) -> Vec<u16> {
    path.as_os_str().encode_wide().chain([0]).collect()
}

/// Security attributes that admit the user and the system, and inherit nothing.
pub struct UserOnly {
    attributes: SECURITY_ATTRIBUTES,
}

impl UserOnly {
    pub fn new() -> io::Result<Self> {
        let text = format!("D:P(A;OICI;FA;;;{})(A;OICI;FA;;;SY)\0", user_sid()?);
        let mut descriptor = null_mut();
        // SAFETY: the text is terminated, and the size is optional.
        check(unsafe {
            ConvertStringSecurityDescriptorToSecurityDescriptorA(
                text.as_ptr(),
                SDDL_REVISION_1,
                &mut descriptor,
                null_mut(),
            )
        })?;
        Ok(Self {
            attributes: SECURITY_ATTRIBUTES {
                nLength: size_of::<SECURITY_ATTRIBUTES>() as u32,
                lpSecurityDescriptor: descriptor,
                bInheritHandle: 0,
            },
        })
    }

    pub fn attributes(&self) -> &SECURITY_ATTRIBUTES {
        &self.attributes
    }
}

impl Drop for UserOnly {
    fn drop(&mut self) {
        // SAFETY: the descriptor came from `LocalAlloc` and has no other owner.
        unsafe { LocalFree(self.attributes.lpSecurityDescriptor) };
    }
}

fn user_sid() -> io::Result<String> {
    // A `TOKEN_USER` and a SID of at most 68 bytes.
    let mut buffer = [0_u64; 16];
    let mut size = size_of_val(&buffer) as u32;
    let mut text = null_mut();
    let user = buffer.as_mut_ptr().cast::<TOKEN_USER>();
    // SAFETY: the buffer is aligned and has `size` bytes. Each result is read only after its call
    // has succeeded, and the text before it is freed.
    unsafe {
        check(GetTokenInformation(
            PROCESS_TOKEN,
            TokenUser,
            user.cast(),
            size,
            &mut size,
        ))?;
        check(ConvertSidToStringSidA((*user).User.Sid, &mut text))?;
        let sid = std::ffi::CStr::from_ptr(text.cast());
        let sid = sid.to_string_lossy().into_owned();
        LocalFree(text.cast());
        Ok(sid)
    }
}

pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    if mode & 0o077 != 0 {
        return File::create_new(path);
    }
    let name = wide(path);
    let user = UserOnly::new()?;
    let access = GENERIC_READ | GENERIC_WRITE;
    // As in std, so that the file can be renamed while it is open.
    let share = FILE_SHARE_READ | FILE_SHARE_WRITE | FILE_SHARE_DELETE;
    // SAFETY: the name is terminated, and a valid handle is new and has no other owner.
    unsafe {
        match CreateFileW(
            name.as_ptr(),
            access,
            share,
            &user.attributes,
            CREATE_NEW,
            0,
            null_mut(),
        ) {
            INVALID_HANDLE_VALUE => Err(io::Error::last_os_error()),
            handle => Ok(File::from_raw_handle(handle)),
        }
    }
}

pub fn create(path: &Path, mode: u32) -> io::Result<File> {
    // An existing file would keep its ACL.
    let _ = fs::remove_file(path);
    create_new(path, mode)
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let name = wide(path);
    let user = UserOnly::new()?;
    // SAFETY: the name is terminated, and the attributes are valid.
    let created = check(unsafe { CreateDirectoryW(name.as_ptr(), &user.attributes) });
    if path.is_dir() { Ok(()) } else { created }
}

/// Windows documents no way to sync a directory. NTFS journals its entries.
pub fn sync_dir(_: &Path) -> io::Result<()> {
    Ok(())
}

/// Windows lets only an administrator flush a volume, and writes cached files within seconds.
pub fn sync_tree(_: &Path) -> io::Result<()> {
    Ok(())
}

pub use std::os::windows::fs::symlink_file as symlink;

pub fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize()
        .is_ok_and(|own| Some(own) == other.canonicalize().ok())
}

/// Windows has no execute bit, so programs are known by their first bytes.
pub fn mode_and_owner(metadata: &std::fs::Metadata, content: &[u8]) -> [u32; 3] {
    let is_program = content.starts_with(b"#!") || content.starts_with(b"\x7fELF");
    let mode = if metadata.is_symlink() {
        0o777
    } else if metadata.is_dir() || is_program {
        0o755
    } else {
        0o644
    };
    [mode, super::FIRST_USER, super::FIRST_USER]
}
