//! Implements [`System`] from the startup facts and the warnings of each subsystem.

use super::Node;
use skep_backend::{NodeInfo, System};

impl System for Node {
    async fn info(&self) -> NodeInfo {
        let mut facts = self.subsystems.facts.clone();
        facts.awaits_fleet = crate::provision::awaits_fleet(self.subsystems.provision.as_ref());
        facts.ipv4_forwarding = crate::host::info::is_forwarding_enabled();
        facts.hostname = self.subsystems.swarm.hostname();
        facts.swarm = self.subsystems.swarm.facts().await;
        facts
    }

    async fn warnings(&self) -> Vec<String> {
        let mut warnings = self.subsystems.facts.setup_warnings.clone();
        warnings.extend(self.executor().network().warnings().await);
        let provision = self.subsystems.provision.as_ref();
        warnings.extend(crate::provision::warnings(provision));
        warnings.extend(self.workflows.site.warnings());
        warnings.extend(skep_base::damage::warnings());
        warnings.extend(self.subsystems.swarm.clock_warning());
        warnings.extend(self.subsystems.swarm.name_warnings());
        warnings
    }

    fn record_response(&self, status: u16) {
        self.subsystems.metrics.record_response(status);
    }
}
