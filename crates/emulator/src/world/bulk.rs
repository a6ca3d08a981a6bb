//! Bulk registry operations (IoT Hub REST API, bulk CRUD).

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::error::{HubApiError, HubCode};
use super::fields::Object;
use super::hub::{Hub, IdentityRef, TwinWrite};
use crate::clock::{Randomness, Time};

pub(crate) const BULK_MAX: usize = 100;

/// Finds a field, ignoring case. The Node SDK sends `etag` where other SDKs send `eTag`.
fn field<'a>(item: &'a Object, name: &str) -> Option<&'a Value> {
    item.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value)
}

fn text(item: &Object, name: &str) -> Option<String> {
    field(item, name).and_then(Value::as_str).map(str::to_owned)
}

impl Hub {
    /// Applies each item independently. Returns whether all succeeded, and the response body.
    pub(crate) fn bulk(
        &mut self,
        items: &[Value],
        random: &dyn Randomness,
        now: Time,
    ) -> Result<(bool, Object), HubApiError> {
        if items.len() > BULK_MAX {
            return Err(HubApiError::new(
                HubCode::TooManyDevices,
                format!("At most {BULK_MAX} devices at once"),
            ));
        }
        let mut unique_ids = BTreeSet::new();
        for item in items {
            let Value::Object(item) = item else {
                return Err(HubApiError::argument("An item must be an object"));
            };
            let (id, module) = (text(item, "id"), text(item, "moduleId"));
            if !unique_ids.insert((id.clone(), module)) {
                let message = format!("Device '{}' is defined multiple times", id.unwrap_or_default());
                return Err(HubApiError::new(HubCode::DeviceDefinedMultipleTimes, message));
            }
        }
        let mut errors = Vec::new();
        for item in items.iter().filter_map(Value::as_object) {
            let id = text(item, "id").unwrap_or_default();
            let module = text(item, "moduleId");
            let mode = text(item, "importMode").unwrap_or_else(|| "create".to_owned());
            if let Err(error) = self.bulk_item(&id, module.as_deref(), &mode, item, random, now) {
                errors.push(json!({
                    "deviceId": id,
                    "errorCode": error.code.name(),
                    "errorStatus": error.message,
                    "moduleId": module,
                    "operation": mode,
                }));
            }
        }
        let mut output = Object::new();
        output.insert("isSuccessful".to_owned(), json!(errors.is_empty()));
        let succeeded = errors.is_empty();
        output.insert("errors".to_owned(), json!(errors));
        output.insert("warnings".to_owned(), json!([]));
        Ok((succeeded, output))
    }

    fn bulk_item(
        &mut self,
        id: &str,
        module: Option<&str>,
        mode: &str,
        item: &Object,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<(), HubApiError> {
        let target = IdentityRef { device: id, module };
        let etag = text(item, "eTag");
        let required_etag = || etag.clone().ok_or_else(|| HubApiError::argument("`eTag` is missing"));
        let any = Some("*");
        match mode.to_ascii_lowercase().as_str() {
            "create" => {
                self.put_identity(target, item, None, random, now)?;
                let listed_parent = field(item, "parentScopes").and_then(|scopes| scopes.get(0));
                if module.is_none() && listed_parent.is_none() {
                    self.unlist_child(id);
                }
                self.write_item_twin(target, item, None, TwinWrite::Create, now)
            }
            "update" => self.put_identity(target, item, any, random, now),
            "updateifmatchetag" => self.put_identity(target, item, Some(&required_etag()?), random, now),
            "delete" => self.delete_identity(target, any, now),
            "deleteifmatchetag" => self.delete_identity(target, Some(&required_etag()?), now),
            "updatetwin" => self.write_item_twin(target, item, None, TwinWrite::Patch, now),
            "updatetwinifmatchetag" => {
                let etag =
                    text(item, "twinETag").ok_or_else(|| HubApiError::argument("`twinETag` is missing"))?;
                self.write_item_twin(target, item, Some(&etag), TwinWrite::Patch, now)
            }
            _ => Err(HubApiError::argument(format!("Unknown `importMode` `{mode}`"))),
        }
    }

    fn put_identity(
        &mut self,
        target: IdentityRef<'_>,
        item: &Object,
        if_match: Option<&str>,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<(), HubApiError> {
        match target.module {
            None => self.put(target.device, item.clone(), if_match, random, now).map(drop),
            Some(module) => {
                self.put_module(target.device, module, item.clone(), if_match, random, now).map(drop)
            }
        }
    }

    fn delete_identity(
        &mut self,
        target: IdentityRef<'_>,
        if_match: Option<&str>,
        now: Time,
    ) -> Result<(), HubApiError> {
        match target.module {
            None => self.delete(target.device, if_match, now),
            Some(module) => self.delete_module(target.device, module, if_match, now),
        }
    }

    fn write_item_twin(
        &mut self,
        target: IdentityRef<'_>,
        item: &Object,
        if_match: Option<&str>,
        write: TwinWrite,
        now: Time,
    ) -> Result<(), HubApiError> {
        let mut body = Object::new();
        for name in ["tags", "properties"] {
            if let Some(value) = field(item, name).filter(|value| !value.is_null()) {
                body.insert(name.to_owned(), value.clone());
            }
        }
        if body.is_empty() && if_match.is_none() {
            return Ok(());
        }
        self.write_twin(target, &body, if_match, write, now).map(drop)
    }
}
