//! Has the leader start, stop or remove services, in one request, and waits for its verdict.

use super::Compose;
use super::wait::WaitOptions;
use crate::rollout::Screen;
use skep_console::exit::CliResult;
use skep_model::project::{Order, Verb};
use skep_types::service::Service;
use skep_types::stack::Operate;

impl Compose<'_> {
    /// Returns the request for some services.
    pub(super) fn request(&self, services: &[&Service], options: WaitOptions) -> Operate {
        let names = services.iter().map(|service| service.spec.name.clone());
        let order = Order {
            services: names.collect(),
            is_dry_run: self.is_dry_run,
            stop: options.stop_order(),
            ..Order::default()
        };
        Operate {
            order,
            ..Operate::default()
        }
    }

    /// Sends a request, prints a line for each container that it changes, and returns when it is done.
    pub(super) fn operate(
        &self,
        project: &str,
        verb: Verb,
        request: &Operate,
        options: WaitOptions,
    ) -> CliResult {
        let mut screen = Screen::for_compose(self.client, self.is_quiet);
        let report = self.client.operate(project, verb, request)?;
        screen.show_report(&report)?;
        if !self.is_dry_run {
            screen.set_deadline(options.deadline());
            screen.follow(project, &report, options.goal(), None)?;
        }
        Ok(())
    }

    /// Like [`Self::operate`], for a request that only names its services.
    pub(super) fn operate_on(
        &self,
        project: &str,
        verb: Verb,
        services: &[&Service],
        options: WaitOptions,
    ) -> CliResult {
        self.operate(project, verb, &self.request(services, options), options)
    }
}
