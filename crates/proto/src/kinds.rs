//! The kinds of conditions and checks. Messages carry them as strings, because a later version can add kinds.

// A test compares these with the table in docs/reference/runbooks.md.
berth_io::named_enum!(ConditionKind {
    NoQuorum = "NO_QUORUM",
    NodeNotReady = "NODE_NOT_READY",
    FeatureLevelTooLow = "FEATURE_LEVEL_TOO_LOW",
    NodeUnreachable = "NODE_UNREACHABLE",
    NodeIsolated = "NODE_ISOLATED",
    ElectionBlocked = "ELECTION_BLOCKED",
    TooFewVoters = "TOO_FEW_VOTERS",
    HistoryForked = "HISTORY_FORKED",
    ReplicasDiffer = "REPLICAS_DIFFER",
    NodeStalled = "NODE_STALLED",
    CommitsStalled = "COMMITS_STALLED",
    TaskPanicked = "TASK_PANICKED",
    CertificateExpiring = "CERTIFICATE_EXPIRING",
    TlsFilesInvalid = "TLS_FILES_INVALID",
    BootstrapWaiting = "BOOTSTRAP_WAITING",
    DiskFull = "DISK_FULL",
    DiskLow = "DISK_LOW",
    FilesLost = "FILES_LOST",
    ClockSkew = "CLOCK_SKEW",
    RoleFilesDiffer = "ROLE_FILES_DIFFER",
    RolesNotEnforced = "ROLES_NOT_ENFORCED",
    AccessDegraded = "ACCESS_DEGRADED",
    EntriesLost = "ENTRIES_LOST",
    PlaceFull = "PLACE_FULL",
    LimitNear = "LIMIT_NEAR",
    HistoryShort = "HISTORY_SHORT",
    MigrationPaused = "MIGRATION_PAUSED",
    MigrationUnconfirmed = "MIGRATION_UNCONFIRMED",
    HubDown = "HUB_DOWN",
    EvacuatedHubDown = "EVACUATED_HUB_DOWN",
    HubReturned = "HUB_RETURNED",
    RevocationOpen = "REVOCATION_OPEN",
    HubEmptied = "HUB_EMPTIED",
    HubCredentialRefused = "HUB_CREDENTIAL_REFUSED",
    DpsDown = "DPS_DOWN",
    MigrationHubDown = "MIGRATION_HUB_DOWN",
    DevicesUnreachable = "DEVICES_UNREACHABLE",
    DevicesDisabled = "DEVICES_DISABLED",
    BackupFailing = "BACKUP_FAILING",
    BackupOverdue = "BACKUP_OVERDUE",
    AzureHold = "AZURE_HOLD",
});

berth_io::named_enum!(
    /// The kinds of checks that code acts on. The doctor has further kinds, which are only displayed.
    CheckKind {
        NotChecked = "NOT_CHECKED",
        NotConfigured = "NOT_CONFIGURED",
        MissingCredential = "MISSING_CREDENTIAL",
        WrongKey = "WRONG_KEY",
        HubOffline = "HUB_OFFLINE",
        TelemetryDropped = "TELEMETRY_DROPPED",
    }
);

impl PartialEq<ConditionKind> for String {
    fn eq(&self, kind: &ConditionKind) -> bool {
        self == kind.as_str()
    }
}

impl PartialEq<CheckKind> for String {
    fn eq(&self, kind: &CheckKind) -> bool {
        self == kind.as_str()
    }
}
