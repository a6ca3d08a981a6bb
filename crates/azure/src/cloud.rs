//! Host names and token scopes of the Azure clouds.

use serde::Deserialize;

use crate::credential::{ARM_SCOPE, DPS_SCOPE};
use crate::traffic_manager::ARM_HOST;

/// An Azure cloud. IoT Hub has the same token scope in each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Cloud {
    /// Global Azure.
    #[default]
    Public,
    /// Azure Government.
    Government,
    /// Azure operated by 21Vianet.
    China,
}

impl Cloud {
    /// Returns the Resource Manager host.
    pub fn arm_host(self) -> &'static str {
        match self {
            Self::Public => ARM_HOST,
            Self::Government => "management.usgovcloudapi.net",
            Self::China => "management.chinacloudapi.cn",
        }
    }

    pub(crate) fn arm_scope(self) -> &'static str {
        match self {
            Self::Public => ARM_SCOPE,
            Self::Government => "https://management.usgovcloudapi.net/.default",
            Self::China => "https://management.chinacloudapi.cn/.default",
        }
    }

    pub(crate) fn dps_scope(self) -> &'static str {
        match self {
            Self::Public | Self::China => DPS_SCOPE,
            Self::Government => "https://azure-devices-provisioning.us/.default",
        }
    }

    pub fn hub_suffix(self) -> &'static str {
        match self {
            Self::Public => ".azure-devices.net",
            Self::Government => ".azure-devices.us",
            Self::China => ".azure-devices.cn",
        }
    }

    pub(crate) fn dps_suffix(self) -> &'static str {
        match self {
            Self::Public => ".azure-devices-provisioning.net",
            Self::Government => ".azure-devices-provisioning.us",
            Self::China => ".azure-devices-provisioning.cn",
        }
    }
}
