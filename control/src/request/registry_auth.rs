//! A service's registry credentials. They are stored as a hidden secret, which only the nodes that
//! run its tasks receive.

use super::*;

/// Evaluates a request that creates or updates a service, and stores `login` for that service. A
/// request without a login leaves the stored one unchanged.
pub(super) fn evaluate(
    context: &mut Context<'_>,
    login: RegistryLogin,
    request: Request,
) -> Outcome {
    let mut accepted = dispatch(context, request)?;
    if let RequestReply::Service { id, .. } = &accepted.reply {
        let change = store(context.state, StoredFile::login(id, login))?;
        accepted.changes.extend(change);
    }
    Ok(accepted)
}

/// Returns the change that stores `login`, or `None` if it is unchanged. A replacement needs space
/// only for its growth.
fn store(state: &State, login: StoredFile) -> Result<Option<Change>, ApiError> {
    let before = state.file(&login.id);
    let before = before.map_or(&[][..], |stored| stored.spec.data.as_slice());
    if before == login.spec.data {
        return Ok(None);
    }
    let added = login.spec.data.len().saturating_sub(before.len());
    if added > 0 {
        super::secret::check_capacity(state, added)?;
    }
    Ok(Some(Change::PutFile(Box::new(login))))
}

/// Returns the change that removes a service's login, if it has one.
pub(super) fn removal(state: &State, service: &ServiceId) -> Option<Change> {
    let id = FileId::from(service.as_str());
    state.file(&id).map(|_| Change::RemoveFile(id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logins_count_toward_the_total_file_size_limit() {
        let login = |service: &str, size: usize| {
            let login = RegistryLogin(vec![7; size]);
            StoredFile::login(&service.into(), login)
        };
        let mut state = State::default();
        let full = login("full", crate::request::secret::TOTAL_BYTES_MAX);
        state.apply(1, WallTime(1), vec![Change::PutFile(Box::new(full))]);
        assert!(store(&state, login("other", 1)).is_err());
        let shorter = store(&state, login("full", 9));
        assert!(matches!(shorter, Ok(Some(Change::PutFile(_)))));
    }
}
