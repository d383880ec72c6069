//! `/skep/v1/addresses`: who holds each floating address and mDNS name. It needs no leader.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::SwarmView;
use skep_base::error::Result;
use skep_control::floating::Status;
use skep_types::address::{ADDRESSES_ROUTE, FloatingAddress};

pub(super) fn routes<B: SwarmView>(router: &mut Router<B>) {
    router.get(ADDRESSES_ROUTE, list);
}

async fn list<B: SwarmView>(call: Call<B>) -> Result<Reply> {
    let statuses = call
        .node
        .view(|view| view.floating_addresses().to_vec())
        .await;
    Ok(response::json(
        &statuses.into_iter().map(body).collect::<Vec<_>>(),
    ))
}

fn body(status: Status) -> FloatingAddress {
    let state = match (&status.holder, status.conflict) {
        (Some(_), _) => "held",
        (_, Some(_)) => "conflict",
        _ if status.is_pending => "pending",
        _ => "vacant",
    };
    FloatingAddress {
        address: status.target.to_string(),
        services: status.services,
        state: state.to_owned(),
        node_id: status.holder.unwrap_or_default().0,
        conflict: status.conflict.map(|it| it.to_string()).unwrap_or_default(),
        message: status.message,
    }
}
