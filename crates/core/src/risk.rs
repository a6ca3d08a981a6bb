//! The findings of a plan. Programs decide by a finding's kind and severity, and never by its text.

mod affected;
mod kinds;
mod overlap;
mod unreachable;

pub use self::affected::Affected;
pub use self::kinds::RiskKinds;
pub use self::overlap::open_migrations;
pub use self::unreachable::{Outlook, Switch};
use crate::DeviceId;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// The move can cut devices off or lose their data. A person must confirm it.
    Problem,
    /// Every way to start a move reports it.
    Warning,
    /// It also applies to a healthy move, so only plans show it.
    Advice,
    /// It states an assumption of the plan, or something that Berth corrects itself.
    Note,
}

macro_rules! kinds {
    ($($kind:ident = $name:literal, $severity:ident;)+) => {
        /// docs/reference/migrations.md describes each kind.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RiskKind {
            $($kind,)+
        }

        impl RiskKind {
            pub const ALL: &[Self] = &[$(Self::$kind,)+];

            /// Returns the name in the API.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)+
                }
            }

            fn usual_severity(self) -> Severity {
                match self {
                    $(Self::$kind => Severity::$severity,)+
                }
            }
        }
    };
}

kinds! {
    DestinationDown = "DESTINATION_DOWN", Problem;
    OriginDown = "ORIGIN_DOWN", Problem;
    TwinNotCarried = "TWIN_NOT_CARRIED", Problem;
    TwinOverwritten = "TWIN_OVERWRITTEN", Problem;
    WritesLost = "WRITES_LOST", Problem;
    IotEdge = "IOT_EDGE", Problem;
    IotEdgeChild = "IOT_EDGE_CHILD", Problem;
    Modules = "MODULES", Problem;
    OpenMigration = "OPEN_MIGRATION", Problem;
    LeftBehind = "LEFT_BEHIND", Problem;
    DpsDown = "DPS_DOWN", Warning;
    KeysRefused = "KEYS_REFUSED", Warning;
    Revoked = "REVOKED", Warning;
    EnrollmentDisabled = "ENROLLMENT_DISABLED", Warning;
    KeepsHub = "KEEPS_HUB", Warning;
    OfGroup = "OF_GROUP", Warning;
    OtherWebhook = "OTHER_WEBHOOK", Warning;
    HubNotOffered = "HUB_NOT_OFFERED", Warning;
    NoLever = "NO_LEVER", Warning;
    Unreachable = "UNREACHABLE", Warning;
    SourceLost = "SOURCE_LOST", Warning;
    QueuedMessages = "QUEUED_MESSAGES", Warning;
    HubLimit = "HUB_LIMIT", Warning;
    TargetCheck = "TARGET_CHECK", Warning;
    OtherScope = "OTHER_SCOPE", Warning;
    SweepGap = "SWEEP_GAP", Warning;
    NotConnected = "NOT_CONNECTED", Warning;
    HeldWrites = "HELD_WRITES", Warning;
    RoutesLeft = "ROUTES_LEFT", Warning;
    Unmapped = "UNMAPPED", Warning;
    ChildrenLeft = "CHILDREN_LEFT", Warning;
    NotChecked =  "NOT_CHECKED", Warning;
    Other = "OTHER", Warning;
    StartBlocked = "START_BLOCKED", Advice;
    NoNudge = "NO_NUDGE", Advice;
    SourceOpen = "SOURCE_OPEN", Advice;
    Capacity = "CAPACITY", Advice;
    Retired = "RETIRED", Advice;
    DpsShare = "DPS_SHARE", Advice;
    NoPolicy = "NO_POLICY", Note;
    Assumption = "ASSUMPTION", Note;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Risk {
    pub kind: RiskKind,
    pub severity: Severity,
    /// 0 if the risk does not concern particular devices.
    pub devices: u64,
    /// The number of sampled devices that have the risk.
    pub found: u32,
    pub examples: Vec<DeviceId>,
    pub text: String,
    /// The commands without which the devices do not move.
    pub commands: Vec<String>,
    /// The commands that restore what those change.
    pub undo_commands: Vec<String>,
    /// The kinds that an operator has yet to accept because of this finding.
    pub accept: RiskKinds,
}

impl Risk {
    pub fn new(kind: RiskKind, text: impl Into<String>) -> Self {
        Self {
            kind,
            severity: kind.usual_severity(),
            devices: 0,
            found: 0,
            examples: Vec::new(),
            text: text.into(),
            commands: Vec::new(),
            undo_commands: Vec::new(),
            accept: RiskKinds::NONE,
        }
    }

    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }
}
