//! Reads the CAs that Windows trusts, because it has no file with them.

/// Returns the user's "Trusted Root Certification Authorities", which include the machine's.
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
        while let Some(certificate) = next.as_ref() {
            let der = std::slice::from_raw_parts(
                certificate.pbCertEncoded,
                certificate.cbCertEncoded as usize,
            );
            all.push(der.to_vec().into());
            next = CertEnumCertificatesInStore(store, next);
        }
        CertCloseStore(store, 0);
    }
    all
}
