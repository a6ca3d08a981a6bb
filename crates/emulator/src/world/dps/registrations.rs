//! Service API operations on registrations, and the index of registrations by group.

use std::ops::Bound;

use serde_json::Value;

use super::super::error::DpsApiError;
use super::super::fields::Object;
use super::super::id::DpsKey;
use super::super::page::{self, Page, PageRequest};
use super::super::registration::Registration;
use super::{Dps, DpsContext, check_query, page_start, rows_max};
use crate::config::FailedRegistration;

impl Dps {
    pub(crate) fn get_registration(&self, id: &str, env: &DpsContext<'_>) -> Result<Object, DpsApiError> {
        let registration = self.visible_registration(&DpsKey::new(id), env.now);
        let registration = registration.ok_or_else(DpsApiError::registration_not_found)?;
        let only_failed = registration.hub.is_none() && registration.pending.is_none();
        if only_failed && env.switches.failed_registration == FailedRegistration::NotFound {
            return Err(DpsApiError::registration_not_found());
        }
        Ok(registration.record())
    }

    /// Deletes a registration. The hub identity remains.
    pub(crate) fn delete_registration(
        &mut self,
        id: &str,
        if_match: Option<&str>,
        env: &DpsContext<'_>,
    ) -> Result<(), DpsApiError> {
        let key = DpsKey::new(id);
        let registration = self.registrations.get(&key).ok_or_else(DpsApiError::registration_not_found)?;
        if if_match.is_some_and(|if_match| env.is_stale(if_match, registration.etag)) {
            return Err(DpsApiError::precondition_failed(env.switches));
        }
        if registration.pending.is_some() {
            // A pending move may hold the only copy of the device's identity.
            return Err(registration_conflict());
        }
        self.record_previous_registration(&key, env.now);
        self.set_group(&key, None);
        self.registrations.remove(&key);
        Ok(())
    }

    /// Sets a registration's group and updates the group index.
    pub(crate) fn set_group(&mut self, key: &DpsKey, group: Option<&str>) {
        let Some(registration) = self.registrations.get_mut(key) else { return };
        let previous = std::mem::replace(&mut registration.group, group.map(Into::into));
        if let Some(previous) = previous.as_deref().map(DpsKey::new)
            && let Some(members) = self.members.get_mut(&previous)
        {
            members.remove(key);
            if members.is_empty() {
                self.members.remove(&previous);
            }
        }
        if let Some(group) = group {
            self.members.entry(DpsKey::new(group)).or_default().insert(key.clone());
        }
    }

    #[cfg(test)]
    pub(in crate::world) fn groups_with_members(&self) -> Vec<&str> {
        self.members.keys().map(DpsKey::text).collect()
    }

    /// Inserts or replaces a registration and updates the group index.
    pub(crate) fn restore(&mut self, key: DpsKey, mut registration: Registration) {
        self.set_group(&key, None);
        let group = registration.group.take();
        self.registrations.insert(key.clone(), registration);
        self.set_group(&key, group.as_deref());
    }

    /// The registrations of an enrollment group. A row can lag, but a deleted one vanishes at once.
    pub(crate) fn query_registrations(
        &self,
        group: &str,
        text: &str,
        request: &PageRequest,
        env: &DpsContext<'_>,
    ) -> Result<Page, DpsApiError> {
        check_query(text)?;
        if !self.groups.contains_key(&DpsKey::new(group)) {
            return Err(DpsApiError::group_not_found());
        }
        let from = page_start(request)?;
        let members = self.members.get(&DpsKey::new(group)).into_iter();
        let members = members.flat_map(|members| members.range((from.clone(), Bound::Unbounded)));
        let rows = members.filter_map(|key| {
            let previous = self.stale_for_queries.get(key, env.now);
            Some((key, previous.unwrap_or_else(|| self.registrations.get(key))?))
        });
        let rows =
            rows.map(|(key, registration)| (key.text().to_owned(), Value::Object(registration.record())));
        Ok(page::take_page(rows, rows_max(request, env.switches), "DeviceRegistration"))
    }
}

/// The error for a device whose registration is still pending.
pub(crate) fn registration_conflict() -> DpsApiError {
    DpsApiError::new(409, 409_203, "Precondition failed.")
}
