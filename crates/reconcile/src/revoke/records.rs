//! Records what a revocation has learned, once the mapping is disabled.

use berth_core::{Assign, Command, EvidenceSource, Mapping, Precondition, Status};
use berth_proto::v1::RevocationState;
use berth_proto::v1::revoked_place::Place;

use super::{Revocation, Revoked};

impl Revocation<'_> {
    /// A failure changes nothing about the revocation, and a sweep finds the same.
    pub async fn record(&self, revoked: &Revoked) {
        if self.is_dry_run {
            return;
        }
        if let Some(mapping) = self.disabled_mapping() {
            self.store_scope(revoked, &mapping).await;
        }
        if let Some(mapping) = self.disabled_mapping() {
            self.list_open_hub(revoked, &mapping);
        }
    }

    fn disabled_mapping(&self) -> Option<Mapping> {
        self.leader.term.mapping(self.device).ok()?.filter(|mapping| mapping.status == Status::Disabled)
    }

    /// Without its scope, a move could not tell that an imported device is revoked, and would wait for it.
    async fn store_scope(&self, revoked: &Revoked, mapping: &Mapping) {
        let Some((scope, registration)) = revoked.enrollment.clone() else { return };
        let assign = Assign {
            device: self.device.clone(),
            hub: None,
            status: Some(Status::Disabled),
            labels: None,
            merge_labels: false,
            scope: Some(scope),
            registration: Some(registration),
            precondition: Precondition::Epoch(mapping.epoch),
            origin: mapping.origin,
            evidence: EvidenceSource::Dps,
            provenance: None,
        };
        let result =
            self.leader.term.propose("its revocation found its enrollment", Command::Assign(assign)).await;
        if let Ok(Err(rejection)) = result {
            tracing::warn!(%rejection, "cannot store the scope of a revoked device");
        }
    }

    fn list_open_hub(&self, revoked: &Revoked, mapping: &Mapping) {
        let verifier = &self.leader.verifier;
        let snapshot = self.leader.term.directory.newest();
        let hubs_in = |state: RevocationState| {
            self.topology.hubs().filter(move |hub| {
                let at = Some(Place::Hub(hub.name.to_string()));
                revoked.places.iter().any(|place| place.place == at && place.state() == state)
            })
        };
        let open = hubs_in(RevocationState::Open).find(|hub| verifier.may_list_open(&snapshot, mapping, hub));
        let listed = verifier.listed_open_hub(self.device);
        let is_unread = hubs_in(RevocationState::Unknown).any(|hub| Some(hub.no) == listed);
        if open.is_some() || !is_unread {
            verifier.list_open_identity(self.device, mapping, open);
        }
    }
}
