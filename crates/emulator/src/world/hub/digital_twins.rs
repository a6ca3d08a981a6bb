//! Digital twins, the IoT Plug and Play view of device twins. The emulator has no device models.

use serde_json::{Value, json};

use super::super::error::HubApiError;
use super::super::etag;
use super::super::fields::Object;
use super::{Hub, Identity};
use crate::clock::Time;

/// A twin property with this key is a component.
const COMPONENT_MARKER: &str = "__t";
/// Matches the nesting limit of a twin.
const PATH_DEPTH_MAX: usize = 10;

impl Hub {
    /// Returns the digital twin and its ETag.
    pub(crate) fn digital_twin(&self, id: &str, now: Time) -> Result<(Value, String), HubApiError> {
        let device = self.visible_identity(id, now).ok_or_else(|| HubApiError::device_not_found(id))?;
        let mut twin = render(&section(device, "desired"), &section(device, "reported"));
        twin["$dtId"] = json!(id);
        twin["$metadata"]["$model"] = json!("");
        Ok((twin, device.twin.etag()))
    }

    /// Applies a JSON Patch to the desired properties and returns the new ETag.
    pub(crate) fn patch_digital_twin(
        &mut self,
        id: &str,
        patch: &Value,
        if_match: Option<&str>,
        now: Time,
    ) -> Result<String, HubApiError> {
        let mut device = self.peek(id).ok_or_else(|| HubApiError::device_not_found(id))?.clone();
        if if_match.is_some_and(|if_match| !etag::matches(if_match, &device.twin.etag())) {
            return Err(HubApiError::etag_mismatch());
        }
        let mut desired = section(&device, "desired");
        for step in
            patch.as_array().ok_or_else(|| HubApiError::argument("The body must be a JSON Patch array"))?
        {
            apply_step(&mut desired, step).ok_or_else(|| {
                HubApiError::argument("Each step must add, replace or remove a property at a valid path")
            })?;
        }
        let tags = device.twin.tags();
        device.twin.replace(tags.as_object(), desired.as_object(), now)?;
        let etag = device.twin.etag();
        self.insert(id, device, now);
        Ok(etag)
    }
}

fn section(device: &Identity, name: &str) -> Value {
    device.twin.find(&["properties", name]).unwrap_or_else(|| json!({}))
}

/// Shows reported values as properties, and desired values in `$metadata`.
fn render(desired: &Value, reported: &Value) -> Value {
    let mut output = json!({ "$metadata": {} });
    let names = [desired, reported].into_iter().filter_map(Value::as_object).flat_map(Object::keys);
    for name in names.filter(|name| *name != COMPONENT_MARKER) {
        let (desired, reported) = (&desired[name], &reported[name]);
        if desired.get(COMPONENT_MARKER).or(reported.get(COMPONENT_MARKER)).is_some() {
            output[name] = render(desired, reported);
            continue;
        }
        if !desired.is_null() {
            output["$metadata"][name] = json!({ "desiredValue": desired });
        }
        if !reported.is_null() {
            output[name] = reported.clone();
        }
    }
    output
}

/// Returns `None` if the step is invalid.
fn apply_step(desired: &mut Value, step: &Value) -> Option<()> {
    let path = step["path"].as_str().filter(|path| path.matches('/').count() <= PATH_DEPTH_MAX)?;
    let (parent, name) = path.rsplit_once('/')?;
    // Simulated devices report no components, so the first write to a component creates it.
    if let Some(component) = parent.strip_prefix('/').filter(|component| !component.contains('/')) {
        desired.as_object_mut()?.entry(component).or_insert_with(|| json!({ COMPONENT_MARKER: "c" }));
    }
    let parent = desired.pointer_mut(parent)?.as_object_mut()?;
    match step["op"].as_str()? {
        "remove" => parent.remove(name),
        "add" | "replace" => {
            let mut value = step.get("value")?.clone();
            if value.as_object_mut().and_then(|object| object.remove("$metadata")).is_some() {
                value[COMPONENT_MARKER] = json!("c");
            }
            parent.insert(name.to_owned(), value)
        }
        _ => return None,
    };
    Some(())
}
