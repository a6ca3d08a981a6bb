//! The `[placement]` table: where the gateway puts the devices that apps create.

use std::collections::BTreeMap;

use berth_core::{Labels, ScopeName};
use serde::Deserialize;

use super::ConfigError;

/// Table `[placement]`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacementSettings {
    pub enabled: Option<bool>,
    pub scope: Option<String>,
    pub stamp_labels: Option<BTreeMap<String, String>>,
}

/// Restricts the hubs that get new devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlacementConfig {
    /// Only hubs that are linked to this scope.
    pub scope: Option<ScopeName>,
    /// Only hubs whose stamp has these labels.
    pub stamp_labels: Labels,
}

impl PlacementSettings {
    /// Returns `None` if placement is off.
    pub(super) fn resolve(self) -> Result<Option<PlacementConfig>, ConfigError> {
        let invalid = |setting, problem: String| ConfigError::new(setting, "(not shown)", problem);
        let scope = self.scope.as_deref().map(ScopeName::parse).transpose();
        let scope =
            scope.map_err(|error| invalid("placement.scope", format!("the name {}", error.problem)))?;
        let stamp_labels = Labels::parse(self.stamp_labels.unwrap_or_default())
            .map_err(|error| invalid("placement.stamp_labels", error.to_string()))?;
        Ok((self.enabled == Some(true)).then_some(PlacementConfig { scope, stamp_labels }))
    }
}
