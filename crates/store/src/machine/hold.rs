//! The hold that keeps a restored directory from changing Azure.

use std::fmt;

/// Suspends writes to Azure and the allocation hook. A restored directory is out of date, and could send devices
/// back to hubs that they have left. Requires feature level 3.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AzureHold {
    /// Ends after a complete sweep, or at an operator's request.
    UntilSweep = 1,
    /// Never ends. The cluster is a copy, and the original still manages Azure.
    Permanent = 2,
}

impl AzureHold {
    pub fn name(self) -> &'static str {
        match self {
            Self::UntilSweep => "until_sweep",
            Self::Permanent => "permanent",
        }
    }

    pub(super) fn encode(hold: Option<Self>) -> u32 {
        hold.map_or(0, |hold| hold as u32)
    }

    pub(super) fn decode(stored: u32) -> Result<Option<Self>, String> {
        [None, Some(Self::UntilSweep), Some(Self::Permanent)]
            .into_iter()
            .find(|hold| Self::encode(*hold) == stored)
            .ok_or_else(|| format!("unknown Azure hold {stored}"))
    }
}

impl fmt::Display for AzureHold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UntilSweep => {
                "writes to Azure are on hold after a restore, until a sweep completes or you run `berth \
                 reconcile resume`"
            }
            Self::Permanent => {
                "writes to Azure are on hold permanently, because this cluster was restored with \
                 --as-new-cluster"
            }
        })
    }
}
