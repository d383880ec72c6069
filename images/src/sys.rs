//! The calls that differ between systems, for the modules that are not only for Linux.

use std::{fs::File, io};

/// Reads at `offset`. On Windows this moves the file's position.
pub(crate) fn read_at(file: &File, buf: &mut [u8], offset: u64) -> io::Result<usize> {
    cfg_select! {
        unix => std::os::unix::fs::FileExt::read_at(file, buf, offset),
        windows => std::os::windows::fs::FileExt::seek_read(file, buf, offset),
    }
}

/// Returns the architecture as Linux's `uname -m` names it.
pub(crate) fn machine() -> String {
    cfg_select! {
        target_os = "linux" => rustix::system::uname().machine().to_string_lossy().into_owned(),
        _ => std::env::consts::ARCH.to_owned(),
    }
}

/// Returns the user's "Trusted Root Certification Authorities", which include the machine's.
#[cfg(windows)]
pub(crate) fn root_certificates() -> Vec<rustls::pki_types::CertificateDer<'static>> {
    use windows_sys::Win32::Security::Cryptography::{
        CertCloseStore, CertEnumCertificatesInStore, CertOpenSystemStoreW,
    };
    let mut all = Vec::new();
    // SAFETY: the store is used only while it is open, and each certificate is copied before the
    // next call frees it.
    unsafe {
        let store = CertOpenSystemStoreW(0, windows_sys::w!("ROOT"));
        if store.is_null() {
            return all;
        }
        let mut next = CertEnumCertificatesInStore(store, std::ptr::null());
        while let Some(it) = next.as_ref() {
            let der = std::slice::from_raw_parts(it.pbCertEncoded, it.cbCertEncoded as usize);
            all.push(der.to_vec().into());
            next = CertEnumCertificatesInStore(store, next);
        }
        CertCloseStore(store, 0);
    }
    all
}
