//! How each request changes a site's record.
//!
//! Invariant: the stored order is replaced only by one that its owner has written in knowledge of
//! it, whether a server or a stick delivers that.

use super::site::*;
use crate::error::ApiError;

impl Site {
    /// Returns the record that a request makes of the `stored` one.
    ///
    /// # Errors
    /// The swarm is no site, or has had a newer order.
    pub fn after(stored: Option<Self>, request: SiteRequest) -> Result<Option<Self>, ApiError> {
        let site = match (request, stored) {
            // A read-only card enrols again at each boot, which must not forget the serial.
            (SiteRequest::Enrol(enrolment), Some(site)) if site.enrolment.key == enrolment.key => {
                site.renewed(enrolment)
            }
            (SiteRequest::Enrol(enrolment), _) => Self::new(enrolment),
            (_, None) => {
                return Err(ApiError::conflict(
                    "this swarm is no site: \"skep sites join\" makes it one",
                ));
            }
            (SiteRequest::Leave, Some(_)) => return Ok(None),
            (SiteRequest::Order { order, route }, Some(site)) => site.with_order(*order, route)?,
            (SiteRequest::Progress(progress), Some(site)) => Self {
                progress: *progress,
                ..site
            },
            (SiteRequest::BeginCommand(id), Some(site)) => site.with_command(id)?,
            (SiteRequest::EndCommand(result), Some(site)) => site.with_result(result),
            (SiteRequest::Keys(_), Some(site)) => site,
        };
        Ok(Some(site))
    }

    /// Returns the site's own directory below the destination in its order, or an empty text.
    pub fn backup_destination(&self) -> String {
        let ordered = self.order.backup.as_str();
        if ordered.is_empty() {
            return String::new();
        }
        let (base, region) = ordered.split_at(ordered.rfind("?region=").unwrap_or(ordered.len()));
        let base = base.trim_end_matches('/');
        format!("{base}/{}{region}", self.enrolment.name)
    }

    fn new(enrolment: Enrolment) -> Self {
        Self {
            route: enrolment.route.clone(),
            order: Order {
                route: enrolment.route.clone(),
                poll_seconds: enrolment.poll_seconds,
                ..Order::default()
            },
            enrolment,
            ..Self::default()
        }
    }

    /// A newer enrolment has a newer route. That recovers a site whose server is gone.
    fn renewed(mut self, enrolment: Enrolment) -> Self {
        if enrolment.serial_min > self.order.serial {
            self.order.route = enrolment.route.clone();
            self.enrolment = enrolment;
        }
        self
    }

    fn with_order(mut self, order: Order, route: Option<Route>) -> Result<Self, ApiError> {
        let newest = self.order.serial.max(self.enrolment.serial_min);
        if order.serial < newest {
            return Err(ApiError::conflict(format!(
                "order {} is older than order {newest}, which the site knows: upload the current \
                 orders again",
                order.serial
            )));
        }
        if order.serial > self.order.serial {
            if skips(&order.earlier_serials, self.order.serial) {
                return Err(ApiError::conflict(format!(
                    "order {} is from a directory that is older than the site's order {}",
                    order.serial, self.order.serial
                )));
            }
            self.order = order;
            self.is_from_stick = false;
        } else if order.serial == self.order.serial {
            // An older leader has stored this order without its OS update, its backup or its seal.
            self.order.os = self.order.os.take().or(order.os);
            self.order.backup = order.backup;
            self.order.seal = self.order.seal.take().or(order.seal);
        }
        match route {
            Some(route) => self.route = route,
            None => self.is_from_stick = true,
        }
        Ok(self)
    }

    fn with_command(mut self, id: u64) -> Result<Self, ApiError> {
        let has_begun = self.commands.last().is_some_and(|last| last.id >= id);
        if has_begun || self.order.commands.iter().all(|command| command.id != id) {
            return Err(ApiError::conflict(format!(
                "command {id} has begun already, or is withdrawn"
            )));
        }
        if self.commands.len() >= COMMANDS_MAX {
            self.commands.remove(0);
        }
        self.commands.push(CommandResult {
            id,
            state: CommandState::Running,
            ..CommandResult::default()
        });
        Ok(self)
    }

    fn with_result(mut self, result: CommandResult) -> Self {
        let is_open = |own: &&mut CommandResult| {
            own.id == result.id
                && matches!(own.state, CommandState::Running | CommandState::Interrupted)
        };
        if let Some(own) = self.commands.iter_mut().find(is_open) {
            *own = result;
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn enrolment(key: &str, serial_min: u64) -> SiteRequest {
        SiteRequest::Enrol(Enrolment {
            key: key.to_owned(),
            serial_min,
            ..Enrolment::default()
        })
    }

    fn order(serial: u64, route: Option<Route>) -> SiteRequest {
        let order = Order {
            serial,
            ..Order::default()
        };
        SiteRequest::Order {
            order: Box::new(order),
            route,
        }
    }

    #[test]
    fn only_another_key_lowers_the_serial() {
        let server = || Some(Route::default());
        let mut site = None;
        for (request, is_taken, serial) in [
            (enrolment("a", 5), true, 0),
            (order(4, server()), false, 0),
            (order(7, server()), true, 7),
            (order(6, server()), false, 7),
            (order(6, None), false, 7),
            (enrolment("a", 5), true, 7),
            (order(7, None), true, 7),
            (enrolment("b", 0), true, 0),
        ] {
            let after = Site::after(site.clone(), request);
            assert_eq!(after.is_ok(), is_taken);
            site = after.unwrap_or(site);
            assert_eq!(site.as_ref().unwrap().order.serial, serial);
        }
    }

    #[test]
    fn an_order_must_know_of_the_one_that_the_site_has() {
        let site = Site::after(None, enrolment("a", 0)).unwrap();
        let site = Site::after(site, order(20, None)).unwrap();
        for (earlier_serials, is_taken) in [
            (vec![], true),
            (vec![10, 20, 25], true),
            (vec![25], true),
            (vec![10], false),
            (vec![10, 25], false),
        ] {
            let order = Order {
                serial: 30,
                earlier_serials,
                ..Order::default()
            };
            let request = SiteRequest::Order {
                order: Box::new(order),
                route: None,
            };
            assert_eq!(Site::after(site.clone(), request).is_ok(), is_taken);
        }
    }

    #[test]
    fn the_same_order_again_changes_nothing() {
        let site = Site::after(None, enrolment("a", 0)).unwrap();
        let site = Site::after(site, order(1, Some(Route::default()))).unwrap();
        assert!(Site::after(site.clone(), order(1, Some(Route::default()))).unwrap() == site);
    }
}

#[cfg(test)]
mod compat {
    #[test]
    fn reads_version_1() {
        skep_compat::json::<super::Site>("site");
        skep_compat::json::<crate::site::Report>("site-report");
        skep_compat::json::<super::KeyPair>("site-keys");
        skep_compat::json::<crate::site::Seal>("site-seal");
    }
}
