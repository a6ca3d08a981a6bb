//! Applies a deployment manifest to one IoT Edge device (IoT Hub REST API, Apply On Edge Device).

use serde_json::Value;

use super::super::error::{HubApiError, HubCode};
use super::super::fields::Object;
use super::twins::MODULES_MAX;
use super::{Hub, Identity};
use crate::clock::{Randomness, Time};

impl Hub {
    /// Replaces the desired properties of each module in the manifest, and creates missing modules. The
    /// device is unchanged on error.
    pub(crate) fn apply_configuration(
        &mut self,
        id: &str,
        content: &Object,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<(), HubApiError> {
        let mut device = self.peek(id).ok_or_else(|| HubApiError::device_not_found(id))?.clone();
        if !device.iot_edge {
            return Err(HubApiError::argument(format!("Device {id} is not an IoT Edge device")));
        }
        let manifest = content.get("modulesContent").and_then(Value::as_object);
        let manifest = manifest.filter(|manifest| manifest.contains_key("$edgeAgent"));
        let manifest =
            manifest.ok_or_else(|| HubApiError::argument("`modulesContent` must contain `$edgeAgent`"))?;
        let modules = device.modules.get_or_insert_default();
        for (name, content) in manifest {
            let desired = content.get("properties.desired").and_then(Value::as_object);
            let desired = desired.filter(|_| crate::world::is_device_id(name)).ok_or_else(|| {
                HubApiError::argument(format!("Module '{name}' needs a valid ID and `properties.desired`"))
            })?;
            let mut module = match modules.remove(name.as_str()) {
                Some(module) => module,
                None => Identity::parse(Object::new(), None, random, now)?,
            };
            let tags = module.twin.tags();
            module.twin.replace(tags.as_object(), Some(desired), now)?;
            modules.insert(name.as_str().into(), module);
        }
        if modules.len() > MODULES_MAX {
            return Err(HubApiError::new(
                HubCode::TooManyDevices,
                format!("A device may have {MODULES_MAX} modules"),
            ));
        }
        self.insert(id, device, now);
        Ok(())
    }
}
