//! Builds the parts that work during one term. Each has private state, and gets only the parts that it uses.

use std::sync::Arc;

use crate::azure::Azure;
use crate::enrollments::Enrollments;
use crate::ids::RegistrationIds;
use crate::node::NodeContext;
use crate::probes::connections::ConnectionChecks;
use crate::probes::hub_health::HubHealth;
use crate::probes::outages::Outages;
use crate::term::Term;
use crate::verify::Verifier;

pub struct Leader {
    pub term: Arc<Term>,
    pub ids: RegistrationIds,
    pub health: HubHealth,
    pub verifier: Verifier,
    pub enrollments: Enrollments,
    pub outages: Outages,
    pub connections: ConnectionChecks,
}

impl Leader {
    pub(crate) fn new(node: &Arc<NodeContext>, azure: Azure) -> Arc<Self> {
        let term = Arc::new(Term::new(node, azure));
        let ids = RegistrationIds::new(Arc::clone(&term));
        let health = HubHealth::new(Arc::clone(&term));
        let verifier = Verifier::new(Arc::clone(&term), ids.clone(), health.clone());
        let enrollments = Enrollments::new(Arc::clone(&term), ids.clone(), health.clone());
        let outages = Outages::new(Arc::clone(&term), health.clone());
        let connections = ConnectionChecks::new(Arc::clone(&term), health.clone());
        Arc::new(Self { term, ids, health, verifier, enrollments, outages, connections })
    }
}
