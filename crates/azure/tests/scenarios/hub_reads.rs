//! IoT Hub operations that only tests call.

use berth_azure::{AzureError, Page, Query, Unknown, hub};
use futures_util::stream::BoxStream;
use serde::{Deserialize, Serialize};

/// Registry counts, which are eventually consistent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DeviceStatistics {
    pub total_device_count: u64,
    pub enabled_device_count: u64,
    pub disabled_device_count: u64,
}

/// The connection count, which is eventually consistent.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServiceStatistics {
    pub connected_device_count: u64,
    #[serde(flatten)]
    pub unknown: Unknown,
}

pub trait HubReads {
    async fn device_statistics(&self) -> Result<DeviceStatistics, AzureError>;
    async fn service_statistics(&self) -> Result<ServiceStatistics, AzureError>;
    fn twins(&self, query: Query) -> BoxStream<'static, Result<Page<hub::Twin>, AzureError>>;
}

impl HubReads for hub::Service {
    async fn device_statistics(&self) -> Result<DeviceStatistics, AzureError> {
        self.read("get device statistics", &["statistics", "devices"], "device statistics").await
    }

    async fn service_statistics(&self) -> Result<ServiceStatistics, AzureError> {
        self.read("get service statistics", &["statistics", "service"], "service statistics").await
    }

    fn twins(&self, query: Query) -> BoxStream<'static, Result<Page<hub::Twin>, AzureError>> {
        Box::pin(self.query(query, &["Twin"], "twins"))
    }
}
