//! Chooses the hub whose row represents a device.
//!
//! The directory's hub wins if it has the device. Otherwise the first hub in name order that has the device
//! wins, so that a device is listed before it registers at its new hub. The rule needs no state from earlier
//! pages.

use std::collections::BTreeMap;

use berth_azure::id::DeviceId;
use futures_util::TryStreamExt as _;
use serde_json::value::RawValue;
use tokio::time::Instant;

use super::sql::ADDED_ID;
use crate::error::{GatewayError, HubErrorCode};
use crate::locate::fan_out;
use crate::proxy::Proxy;

/// An identity or a query result.
pub(super) struct Row<'a> {
    /// The hub that returned the row.
    pub(super) hub: &'a str,
    pub(super) device: String,
    /// The hub that the directory names.
    mapped: Option<String>,
    pub(super) json: Box<RawValue>,
}

impl<'a> Row<'a> {
    /// Reads the device ID from `id_field`, and removes that field if the gateway added it.
    fn parse(hub: &'a str, json: &RawValue, id_field: &str) -> Option<Self> {
        let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(json.get()).ok()?;
        let device = serde_json::from_str(fields.remove(id_field)?.get()).ok()?;
        let json = if id_field == ADDED_ID {
            serde_json::value::to_raw_value(&fields).ok()?
        } else {
            json.to_owned()
        };
        Some(Self { hub, device, mapped: None, json })
    }

    pub(super) fn is_from_mapped_hub(&self) -> bool {
        self.mapped.as_deref() == Some(self.hub)
    }
}

impl Proxy {
    /// Parses a hub's response and looks up its devices.
    pub(super) async fn resolve_rows<'a>(
        &self,
        hub: &'a str,
        body: &[u8],
        id_field: &str,
        deadline: Instant,
    ) -> Result<Vec<Row<'a>>, GatewayError> {
        let invalid = || {
            GatewayError::new(HubErrorCode::ServerError, format!("{hub} did not return rows with device IDs"))
        };
        let rows: Vec<&RawValue> = serde_json::from_slice(body).map_err(|_| invalid())?;
        let rows: Option<Vec<_>> = rows.into_iter().map(|json| Row::parse(hub, json, id_field)).collect();
        let rows = rows.ok_or_else(invalid)?;
        let devices: Vec<String> = rows.iter().map(|row| row.device.clone()).collect();
        let lookups = self
            .strict_resolver
            .resolve_many(&devices)
            .await
            .map_err(|error| self.directory_unavailable(&error))?;
        let resolved = fan_out(rows.into_iter().zip(lookups).map(|(row, lookup)| async move {
            let mapped = match lookup {
                Ok(at) => Some(at.hub),
                Err(no_hub) => self.mapped_hub(&no_hub, false, deadline).await?,
            };
            Ok::<_, GatewayError>(Row { mapped, ..row })
        }));
        resolved.try_collect().await
    }

    /// Drops the rows for which another hub wins. Returns the others with their positions in `rows`.
    pub(super) async fn drop_copies(
        &self,
        rows: Vec<Row<'_>>,
        hubs: &[String],
        deadline: Instant,
    ) -> Result<Vec<(usize, Box<RawValue>)>, GatewayError> {
        let checks = fan_out(rows.iter().map(|row| self.is_copy(row, hubs, deadline)));
        let copies: Vec<bool> = checks.try_collect().await?;
        let rows = rows.into_iter().map(|row| row.json).enumerate();
        Ok(rows.zip(copies).filter_map(|(row, is_copy)| (!is_copy).then_some(row)).collect())
    }

    async fn is_copy(&self, row: &Row<'_>, hubs: &[String], deadline: Instant) -> Result<bool, GatewayError> {
        if row.is_from_mapped_hub() {
            return Ok(false);
        }
        // An ID such as `..` would change the path of the read, so trust the directory.
        if DeviceId::new(&row.device).is_err() {
            return Ok(row.mapped.is_some());
        }
        // An offline hub cannot be checked, so trust the directory.
        if let Some(mapped) = &row.mapped
            && (!hubs.contains(mapped) || self.has_device(mapped, &row.device, deadline).await?)
        {
            return Ok(true);
        }
        for hub in hubs {
            let is_earlier = hub.as_str() < row.hub && Some(hub) != row.mapped.as_ref();
            if is_earlier && self.has_device(hub, &row.device, deadline).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
