//! Finds what one row of an import would overwrite, and which of that needs consent.

use berth_consensus::directory::data_loss;
use berth_core::{
    Assign, EvidenceSource, HubNo, LABELS_MAX, Labels, Mapping, Origin, Precondition, Registration, Scope,
    Status, resolve_status,
};
use berth_proto::error::ApiError;
use berth_proto::v1::{ImportLossKind as Kind, ImportRefusals};
use berth_store::machine::Snapshot;

use super::ParsedRow;

/// The change that a row makes to an existing device.
pub(super) struct Change<'a> {
    snapshot: &'a Snapshot,
    row: &'a ParsedRow,
    current: &'a Mapping,
    hub: Option<HubNo>,
    status: Status,
    replaces_scope: bool,
    /// The write will reject the row for its hub.
    is_invalid: bool,
    /// The device already matches the row.
    pub(super) is_empty: bool,
}

impl<'a> Change<'a> {
    pub(super) fn new(snapshot: &'a Snapshot, row: &'a ParsedRow, current: &'a Mapping) -> Self {
        let assign = &row.assign;
        let hub = if assign.hub.is_some() { requested_hub(snapshot, assign) } else { current.hub };
        let status = resolve_status(assign.status, Some(current), hub);
        let scope = || Some(&snapshot.topology().scope(current.scope?)?.name);
        let keeps_scope = assign.scope.is_none() || assign.scope.as_ref() == scope();
        let keeps_labels = assign.labels.as_ref().is_none_or(|given| match snapshot.labels(current.labels) {
            Some(stored) if assign.merge_labels => stored.contains_all(given),
            Some(stored) => stored == given,
            None => given.is_empty(),
        });
        let is_registered = |id| Registration::new(&assign.device, id) == current.registration;
        let keeps_identity = keeps_scope && assign.registration.as_ref().is_none_or(is_registered);
        let is_empty = hub == current.hub && status == current.status && keeps_labels && keeps_identity;
        let (replaces_scope, is_invalid) =
            (!keeps_scope && current.scope.is_some(), assign.hub.is_some() && hub.is_none());
        Self { snapshot, row, current, hub, status, replaces_scope, is_invalid, is_empty }
    }

    /// Returns the precondition that fails if the device changes between this comparison and the write.
    pub(super) fn guard(&self) -> Precondition {
        // `UnchangedSince` would let the row replace the scope. Without it, the row is rejected as usual.
        if self.replaces_scope {
            Precondition::Epoch(self.current.epoch)
        } else {
            Precondition::UnchangedSince(self.current.revision)
        }
    }

    /// Returns the origin to write. A row that only disables or enables its device has not set the hub.
    ///
    /// Otherwise the next list could reverse a migration, because it may overrule an import.
    pub(super) fn origin(&self) -> Origin {
        let has_place = |status| matches!(status, Status::Assigned | Status::Disabled);
        let keeps_hub =
            self.hub == self.current.hub && has_place(self.status) && has_place(self.current.status);
        if keeps_hub { self.current.origin } else { self.row.assign.origin }
    }

    /// Returns each loss with the hubs or label keys that it concerns.
    pub(super) fn losses(&self) -> Vec<(Kind, Vec<&'a str>)> {
        let Self { snapshot, row, current, status, is_empty: false, is_invalid: false, .. } = *self else {
            return Vec::new();
        };
        let is_enabled = current.status == Status::Disabled && status != Status::Disabled;
        let overrules_azure = status != current.status
            && self.has_scope()
            && (current.hub.is_some() || status == Status::Disabled);
        let plain = [
            (Kind::Outdated, row.revision.is_some_and(|revision| current.revision > revision)),
            (Kind::Enabled, is_enabled),
            (Kind::StatusInScope, overrules_azure),
            (Kind::RegistrationReplaced, self.replaces_registration()),
        ];
        let mut losses = Vec::from_iter(
            plain.into_iter().filter(|(_, applies)| *applies).map(|(kind, _)| (kind, Vec::new())),
        );
        if let Some(from) =
            current.hub.filter(|no| Some(*no) != self.hub).and_then(|no| snapshot.topology().hub(no))
        {
            let kinds = [
                (Kind::Displaced, !row.names_hub),
                (Kind::HubReplaced, current.origin != Origin::Imported || self.has_dps()),
                (Kind::HubWithoutScope, row.names_hub && !self.has_scope()),
                (Kind::HubInScope, self.has_scope()),
            ];
            losses.extend(
                kinds
                    .into_iter()
                    .filter(|(_, applies)| *applies)
                    .map(|(kind, _)| (kind, vec![from.name.as_str()])),
            );
        }
        losses.extend(self.label_loss());
        losses
    }

    /// Returns true if a loss of this row needs consent.
    pub(super) fn is_refused_for(&self, kind: Kind, refusals: &ImportRefusals) -> bool {
        let is_deliberate = self.row.revision == Some(self.current.revision);
        let needs_consent = match kind {
            Kind::Outdated | Kind::Displaced | Kind::LabelsOmitted | Kind::RegistrationReplaced => true,
            // Nothing else can enable a device without DPS that the team's list has disabled.
            Kind::Enabled => {
                !is_deliberate && (self.has_scope() || self.current.evidence.source != EvidenceSource::Import)
            }
            Kind::LabelsRemoved => !(is_deliberate && refusals.lists_labels),
            // A file that Azure has written may correct an earlier import. Its command accepts this kind.
            Kind::HubReplaced if self.current.origin == Origin::Imported => {
                !refusals.accept.contains(&Kind::HubInScope.into())
            }
            Kind::HubReplaced => !is_deliberate || self.has_scope(),
            // The device would keep working, and its next call would enable the mapping again.
            Kind::StatusInScope => {
                self.status == Status::Disabled && self.current.hub.is_some() && self.has_dps()
            }
            _ => false,
        };
        needs_consent && !refusals.accept.contains(&kind.into())
    }

    fn has_scope(&self) -> bool {
        self.current.scope.is_some() || self.row.assign.scope.is_some()
    }

    /// Returns true if the device will be in a scope that Berth reads. In any other, only an operator records a change.
    fn has_dps(&self) -> bool {
        let topology = self.snapshot.topology();
        let scope = match &self.row.assign.scope {
            Some(name) => topology.scope_named(name),
            None => self.current.scope.and_then(|no| topology.scope(no)),
        };
        scope.is_some_and(Scope::has_dps)
    }

    /// DPS ignores the case of a registration ID.
    fn replaces_registration(&self) -> bool {
        let stored = self.current.registration.resolve(&self.row.assign.device);
        let ids = stored.zip(self.row.assign.registration.as_ref());
        !self.current.registration_is_guess()
            && ids.is_some_and(|(stored, given)| !stored.as_str().eq_ignore_ascii_case(given.as_str()))
    }

    fn label_loss(&self) -> Option<(Kind, Vec<&'a str>)> {
        let (stored, given) = (self.snapshot.labels(self.current.labels)?, self.row.assign.labels.as_ref()?);
        let others = keys(stored, |key, _| given.get(key).is_none());
        if !self.row.assign.merge_labels && !others.is_empty() {
            return Some((Kind::LabelsRemoved, others));
        }
        let omitted = || (Kind::LabelsOmitted, keys(given, |key, value| stored.get(key) != Some(value)));
        (given.len() + others.len() > LABELS_MAX).then(omitted)
    }
}

pub(super) fn read_mappings(
    snapshot: &Snapshot,
    rows: &[ParsedRow],
) -> Result<Vec<Option<Mapping>>, ApiError> {
    let mut mappings = Vec::with_capacity(rows.len());
    let ids = rows.iter().map(|row| (&row.assign.device).into());
    snapshot.devices(ids, |mapping| mappings.push(mapping.cloned())).map_err(|damage| data_loss(&damage))?;
    Ok(mappings)
}

pub(super) fn requested_hub(snapshot: &Snapshot, assign: &Assign) -> Option<HubNo> {
    Some(snapshot.topology().resolve_hub(assign.hub.as_ref()?)?.no)
}

fn keys(labels: &Labels, select: impl Fn(&str, &str) -> bool) -> Vec<&str> {
    labels.iter().filter(|(key, value)| select(key, value)).map(|(key, _)| key).collect()
}
