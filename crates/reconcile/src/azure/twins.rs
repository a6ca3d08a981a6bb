//! The values of twins, and the conditional write that restores them. No error or log shows a value.

use std::fmt;

use berth_azure::dps::InitialTwin;
use berth_azure::hub::{Service, Twin, TwinChange};
use berth_azure::{AzureError, IfMatch};
use berth_core::Hub;
use serde_json::{Map, Value};

use super::Azure;
use super::errors::unless_missing;
use super::gate::Priority;
use crate::outcome::{QueryError, QueryResult};

/// The tags and desired properties of a twin. Keys that start with `$` are metadata.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct TwinValues {
    pub tags: Map<String, Value>,
    pub desired: Map<String, Value>,
}

impl TwinValues {
    pub fn of(twin: &Twin) -> Self {
        let desired = twin.properties.as_ref().and_then(|properties| properties.desired.as_ref());
        Self::new(twin.tags.as_ref(), desired)
    }

    /// Returns the values that an enrollment or a group gives a new device.
    pub fn initial(twin: Option<&InitialTwin>) -> Self {
        let Some(twin) = twin else { return Self::default() };
        let desired = twin.properties.as_ref().and_then(|properties| properties.desired.as_ref());
        Self::new(twin.tags.as_ref(), desired)
    }

    fn new(tags: Option<&Value>, desired: Option<&Value>) -> Self {
        let object = |value: Option<&Value>| value.and_then(Value::as_object).cloned().unwrap_or_default();
        Self { tags: object(tags), desired: object(desired) }
    }

    pub fn is_empty(&self) -> bool {
        self.tags.keys().chain(self.desired.keys()).all(|key| key.starts_with('$'))
    }
}

impl fmt::Debug for TwinValues {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TwinValues").finish_non_exhaustive()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TwinWrite {
    Written,
    /// The twin has changed or gone since its read.
    Outdated,
    /// The hub does not accept the result, so a retry would fail too.
    Rejected,
}

impl Azure {
    /// Merges `patch` into a twin if its etag is unchanged. It uses only spare budget.
    pub async fn patch_twin(&self, hub: &Hub, twin: &Twin, patch: TwinValues) -> QueryResult<TwinWrite> {
        let etag = twin.etag.clone().ok_or_else(|| QueryError::permanent("the twin has no etag"))?;
        // An empty section would raise its version, and wake a connected device.
        let section = |values: Map<_, _>| (!values.is_empty()).then_some(Value::Object(values));
        let change = TwinChange { tags: section(patch.tags), desired: section(patch.desired) };
        let write = |service: Service| async move {
            let service = service.within(self.write_permit()?.timeout);
            match service.patch_twin(&twin.device_id, &change, &IfMatch::Etag(etag)).await {
                Err(AzureError::PreconditionFailed { .. }) => Ok(TwinWrite::Outdated),
                Err(error)
                    if error.details().is_some_and(|response| matches!(response.status, 400 | 413)) =>
                {
                    Ok(TwinWrite::Rejected)
                }
                result => Ok(unless_missing(result)?.map_or(TwinWrite::Outdated, |_| TwinWrite::Written)),
            }
        };
        self.twin_gate(hub).call("patch twin", Priority::Spare, || self.at_hub(hub, write)).await
    }
}
