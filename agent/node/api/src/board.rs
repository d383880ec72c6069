//! The routes that act on this node's board: its clock and its LED.

use crate::http::request::Call;
use crate::http::response::{self, Reply};
use crate::http::router::Router;
use skep_backend::Machine;
use skep_base::error::{Error, Result};
use skep_model::WallTime;
use skep_types::machine::{BLINK_PATH, BLINK_SECONDS_MAX, CLOCK_PATH};
use std::time::Duration;

pub(crate) fn routes<B: Machine>(router: &mut Router<B>) {
    router.post(CLOCK_PATH, set_clock);
    router.post(BLINK_PATH, blink);
}

async fn set_clock<B: Machine>(call: Call<B>) -> Result<Reply> {
    let time = call.query.number("time")?;
    let time = time.ok_or_else(|| Error::invalid("give time, in nanoseconds since 1970"))?;
    Ok(response::json(&call.node.set_clock(WallTime(time)).await?))
}

async fn blink<B: Machine>(call: Call<B>) -> Result<Reply> {
    let seconds = call.query.required_number("seconds")?;
    if seconds > BLINK_SECONDS_MAX {
        return Err(Error::invalid(format!(
            "an LED flashes for at most {BLINK_SECONDS_MAX} seconds"
        )));
    }
    let led = call.node.blink(Duration::from_secs(seconds)).await?;
    Ok(response::json(&led))
}
