//! Implements [`System`] from the startup facts and the warnings of each subsystem.

use super::Node;
use skep_backend::{NodeInfo, System};
use skep_control::health::{AgentWarning, Topic};

impl System for Node {
    async fn info(&self) -> NodeInfo {
        let mut facts = self.subsystems.facts.clone();
        facts.awaits_fleet = crate::provision::awaits_fleet(self.subsystems.provision.as_ref());
        facts.ipv4_forwarding = crate::host::info::is_forwarding_enabled();
        facts.hostname = self.subsystems.swarm.hostname();
        facts.swarm = self.subsystems.swarm.facts().await;
        facts
    }

    async fn warnings(&self) -> Vec<AgentWarning> {
        let about = |topic: Topic, texts: Vec<String>| {
            texts.into_iter().map(move |text| topic.warning(text))
        };
        let swarm = &self.subsystems.swarm;
        let setup = self.subsystems.facts.setup_warnings.clone();
        let mut warnings: Vec<AgentWarning> = about(Topic::Setup, setup).collect();
        warnings.extend(self.executor().network().warnings().await);
        let logs = self.executor().stdio().log_warnings().await;
        warnings.extend(about(Topic::Setup, logs));
        let provisioning = crate::provision::warnings(self.subsystems.provision.as_ref());
        warnings.extend(about(Topic::Provisioning, provisioning));
        warnings.extend(about(Topic::Channel, self.workflows.site.warnings()));
        warnings.extend(skep_base::boot_loop::warnings().await);
        warnings.extend(about(Topic::Uplink, self.workflows.os.uplink_warnings()));
        warnings.extend(skep_base::damage::warnings());
        warnings.extend(swarm.clock_warning().map(|text| Topic::Setup.warning(text)));
        warnings.extend(about(Topic::ManagerName, swarm.name_warnings()));
        self.workflows.health.note_warnings(&warnings).await;
        warnings
    }

    fn record_response(&self, status: u16) {
        self.subsystems.metrics.record_response(status);
    }
}
