//! Orders the releases of a stack by their bundles' numbers.
//!
//! Invariant: a source that no admin attends never deploys a lower number than the stack's last.

use super::transaction::Transaction;
use skep_model::error::ApiError;
use skep_model::stack::{DeployOptions, LatestRelease};

/// Refuses an older release from an unattended source, and records the number of any other.
pub(super) fn admit(
    transaction: &mut Transaction<'_, '_>,
    stack: &str,
    options: &DeployOptions,
) -> Result<(), ApiError> {
    let latest: LatestRelease = transaction.state().record(stack).unwrap_or_default();
    if options.is_unattended && options.release < latest.number {
        let own = if options.release.is_empty() {
            "this bundle has no number".to_owned()
        } else {
            format!("this bundle is release {}", options.release)
        };
        return Err(ApiError::invalid(format!(
            "{own}, and the stack has had the newer release {}: create a bundle with a higher \
             number, or have an admin run \"skep bundle deploy\"",
            latest.number
        )));
    }
    // An admin's lower number counts too, or a mistyped one would block all later releases. The
    // record outlasts the stack, so that no old stick brings a removed stack back.
    if !options.release.is_empty() {
        let number = options.release.clone();
        transaction.put_record(stack, &LatestRelease { number })?;
    }
    Ok(())
}

#[cfg(test)]
mod compat {
    use super::*;
    use skep_model::stack::ReleaseNumber;

    #[test]
    fn the_record_keeps_its_encoding() {
        let stored = r#"{"Number":[2,10]}"#;
        let record: LatestRelease = serde_json::from_str(stored).unwrap();
        assert_eq!(record.number, ReleaseNumber::parse("2.10"));
        assert_eq!(serde_json::to_string(&record).unwrap(), stored);
    }
}
