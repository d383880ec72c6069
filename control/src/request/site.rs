//! Changes the record that makes this swarm a site.

use super::*;
use skep_model::site::{KeyPair, Site, SiteRequest};

pub(super) fn evaluate(context: &Context<'_>, request: SiteRequest) -> Outcome {
    let state = context.state;
    let stored: Option<Site> = state.record("");
    let keys = match (&request, &stored) {
        (SiteRequest::Keys(keys), _) if state.record::<KeyPair>("").is_none() => {
            state.put_record("", keys)?
        }
        (SiteRequest::Enrol(enrolment), Some(site)) if site.enrolment.key == enrolment.key => None,
        // A site is enrolled anew after the theft of a card, which has the old keys.
        (SiteRequest::Enrol(_) | SiteRequest::Leave, _) => state.remove_record::<KeyPair>(""),
        _ => None,
    };
    let passphrase_of = |site: &Site| site.order.seal.as_ref()?.backup_passphrases.last().cloned();
    let earlier_passphrase = stored.as_ref().and_then(passphrase_of);
    let site = Site::after(stored, request)?;
    let has_new_passphrase = site.as_ref().and_then(passphrase_of) != earlier_passphrase;
    let destination = site.as_ref().map(Site::backup_destination);
    let schedule = super::nightly::follow_order(
        context,
        &destination.unwrap_or_default(),
        has_new_passphrase,
    )?;
    let change = match site {
        Some(site) => state.put_record("", &site)?,
        None => state.remove_record::<Site>(""),
    };
    Ok(Accepted {
        changes: change.into_iter().chain(schedule).chain(keys).collect(),
        reply: RequestReply::Done,
    })
}
