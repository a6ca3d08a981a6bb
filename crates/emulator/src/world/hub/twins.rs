//! Twin and module operations of a hub.

use serde_json::Value;

use super::super::error::{Envelope, HubApiError, HubCode};
use super::super::etag;
use super::super::fields::Object;
use super::super::id::is_device_id;
use super::super::identity::EDGE_AGENT;
use super::{Hub, Identity, IdentityRef};
use crate::clock::{Randomness, Time};

/// Maximum modules per device (IoT Hub, quotas and throttling).
pub(super) const MODULES_MAX: usize = 50;

#[derive(Clone, Copy)]
pub(crate) enum TwinWrite {
    Patch,
    Replace,
    /// Fills the twin of an identity that a bulk request has just created.
    Create,
}

impl Hub {
    pub(crate) fn twin(&self, target: IdentityRef<'_>, now: Time) -> Result<Object, HubApiError> {
        let device = self
            .visible_identity(target.device, now)
            .ok_or_else(|| HubApiError::device_not_found(target.device))?;
        let mut twin = device.resolve(target)?.twin_json(target);
        if target.module == Some(EDGE_AGENT)
            && let Some(applied) = self.applied_deployments(target.device, device)
        {
            twin.insert("configurations".to_owned(), applied);
        }
        Ok(twin)
    }

    pub(crate) fn write_twin(
        &mut self,
        target: IdentityRef<'_>,
        body: &Object,
        if_match: Option<&str>,
        write: TwinWrite,
        now: Time,
    ) -> Result<Object, HubApiError> {
        let part = |value: Option<&Value>, name: &str| match value {
            None | Some(Value::Null) => Ok(None),
            Some(Value::Object(object)) => Ok(Some(object.clone())),
            Some(_) => Err(HubApiError::argument(format!("`{name}` must be an object"))),
        };
        let tags = part(body.get("tags"), "tags")?;
        let properties = part(body.get("properties"), "properties")?.unwrap_or_default();
        let desired = part(properties.get("desired"), "properties.desired")?;
        let device =
            self.devices.get(target.device).ok_or_else(|| HubApiError::device_not_found(target.device))?;
        let mut changed = device.clone();
        let identity = match target.module {
            None => &mut changed,
            Some(module) => changed
                .modules
                .as_mut()
                .and_then(|modules| modules.get_mut(module))
                .ok_or_else(|| module_not_found(target))?,
        };
        if if_match.is_some_and(|if_match| !etag::matches(if_match, &identity.twin.etag())) {
            return Err(HubApiError::etag_mismatch());
        }
        match write {
            TwinWrite::Patch => identity.twin.patch(tags.as_ref(), desired.as_ref(), now)?,
            TwinWrite::Replace => identity.twin.replace(tags.as_ref(), desired.as_ref(), now)?,
            TwinWrite::Create => identity.twin.fill(tags.as_ref(), desired.as_ref(), now)?,
        }
        let output = identity.twin_json(target);
        self.insert(target.device, changed, now);
        self.note_delivery(target.device, desired.as_ref().filter(|_| target.module.is_none()));
        Ok(output)
    }

    /// Copies a desired property to the reported properties. Returns `false` if it is unset or already
    /// reported.
    pub(crate) fn acknowledge_desired(&mut self, device: &str, property: &str, now: Time) -> bool {
        let Some(existing) =
            self.devices.get(device).filter(|identity| identity.twin.has_pending_desired(property))
        else {
            return false;
        };
        let mut changed = existing.clone();
        changed.twin.report_desired(property, now);
        self.insert(device, changed, now);
        true
    }

    pub(crate) fn modules(&self, device: &str) -> Result<Vec<Value>, HubApiError> {
        let identity = self.enabled_for_modules(device)?;
        let modules = identity.modules.iter().flat_map(|modules| modules.iter());
        Ok(modules
            .map(|(id, module)| Value::Object(module.to_json(IdentityRef { device, module: Some(id) })))
            .collect())
    }

    pub(crate) fn module(&self, target: IdentityRef<'_>) -> Result<Object, HubApiError> {
        Ok(self.enabled_for_modules(target.device)?.resolve(target)?.to_json(target))
    }

    /// Creates a module, or replaces it if `if_match` is given.
    pub(crate) fn put_module(
        &mut self,
        device: &str,
        module: &str,
        body: Object,
        if_match: Option<&str>,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<Object, HubApiError> {
        let target = IdentityRef { device, module: Some(module) };
        let mut changed = self.enabled_for_modules(device)?.clone();
        if !is_device_id(module) {
            return Err(HubApiError::argument(format!("Module ID '{module}' is not valid")));
        }
        let modules = changed.modules.get_or_insert_default();
        let previous = modules.get(module);
        match (previous, if_match) {
            (Some(_), None) => {
                let message = format!("Device {device} already contains Module {module}.");
                let code = HubCode::ModuleAlreadyExistsOnDevice;
                return Err(HubApiError { envelope: Envelope::Bare, ..HubApiError::new(code, message) });
            }
            (None, Some(_)) => return Err(module_not_found(target)),
            (Some(previous), Some(if_match)) if !etag::matches(if_match, &previous.etag.hub()) => {
                return Err(HubApiError::etag_mismatch());
            }
            _ => {}
        }
        if previous.is_none() && modules.len() >= MODULES_MAX {
            let message = format!("Device {device} holds {MODULES_MAX} modules already");
            return Err(HubApiError::new(HubCode::TooManyDevices, message));
        }
        let identity = Identity::parse(body, previous, random, now)?;
        let output = identity.to_json(target);
        modules.insert(module.into(), identity);
        self.insert(device, changed, now);
        Ok(output)
    }

    pub(crate) fn delete_module(
        &mut self,
        device: &str,
        module: &str,
        if_match: Option<&str>,
        now: Time,
    ) -> Result<(), HubApiError> {
        let target = IdentityRef { device, module: Some(module) };
        let if_match =
            if_match.ok_or_else(|| HubApiError::new(HubCode::PreconditionFailed, "Etag missing"))?;
        let mut changed = self.enabled_for_modules(device)?.clone();
        if !etag::matches(if_match, &changed.resolve(target)?.etag.hub()) {
            return Err(HubApiError::etag_mismatch());
        }
        if let Some(modules) = changed.modules.as_mut() {
            modules.remove(module);
        }
        self.insert(device, changed, now);
        Ok(())
    }

    /// A real hub returns 401, not 404, for module requests on an absent or disabled device.
    fn enabled_for_modules(&self, device: &str) -> Result<&Identity, HubApiError> {
        let existing = self.devices.get(device).filter(|identity| identity.enabled);
        existing.ok_or_else(HubApiError::unauthorized_access)
    }
}

impl Identity {
    /// Returns the module that `target` names, or this device if it names none.
    pub(crate) fn resolve(&self, target: IdentityRef<'_>) -> Result<&Identity, HubApiError> {
        match target.module {
            None => Ok(self),
            Some(module) => {
                let existing = self.modules.as_ref().and_then(|modules| modules.get(module));
                existing.ok_or_else(|| module_not_found(target))
            }
        }
    }
}

fn module_not_found(target: IdentityRef<'_>) -> HubApiError {
    let module = target.module.unwrap_or_default();
    HubApiError::new(HubCode::ModuleNotFound, format!("{}/{module}", target.device))
}
