//! Turns the results of test reads into causes and fixes.

use berth_azure::{AzureError, ConnectStep, CredentialRef, LoadError, SIGNATURE_LIFE};
use berth_io::az;
use berth_proto::kinds::CheckKind;
use berth_proto::v1::Check;

use super::check::Subject;
use crate::azure::errors::hub_refusal;
use crate::azure::rights::{DELETE_RIGHT, Probes, WRITE_RIGHT};
use crate::outcome::HubRefusal;

/// Largest tolerated difference from Azure's clock. The `Date` header has a resolution of one second.
const CLOCK_OFFSET_SECONDS_MAX: u64 = 30;
const CLOCK_FIX: &str = "synchronize the node's clock: `timedatectl set-ntp true`";
pub const DELETED_HUB_FIX: &str =
    "if you deleted the hub in Azure, follow \"Delete an emptied hub\" in the manual instead";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServiceKind<'a> {
    Dps { scope: &'a str },
    Hub,
    ResourceManager,
}

/// An Azure service and the credential that this node uses for it.
pub struct Access<'a> {
    pub subject: Subject,
    pub service: ServiceKind<'a>,
    pub host: &'a str,
    pub credential: &'a CredentialRef,
}

impl Access<'_> {
    /// `clock_offset` is this node's clock minus the service's, in seconds.
    pub fn explain(&self, mut probes: Probes, clock_offset: Option<i64>) -> Vec<Check> {
        let mut checks = Vec::from_iter(clock_offset.and_then(clock_skew));
        checks.extend(self.denial(&probes, clock_offset.unwrap_or(0)));
        checks.extend(probes.failure.as_ref().map(|error| self.failure(error)));
        if probes.have_passed() {
            probes.granted.dedup();
            checks.push(self.subject.ok("ACCESS", &format!("verified {}", probes.granted.join(", "))));
            checks.extend(self.untested_writes());
        }
        checks
    }

    /// Only a warning, because nothing else needs this right.
    pub fn cannot_delete_records(&self) -> Check {
        let message =
            format!("the credential lacks {DELETE_RIGHT}, which an evacuation with --source-lost needs");
        self.subject.warning("MISSING_RIGHT", &message, &self.rights_fix())
    }

    /// Only a warning, because a fleet may want a policy that cannot write.
    pub fn cannot_revoke(&self) -> Check {
        let message =
            format!("the credential lacks {WRITE_RIGHT}, so Berth cannot revoke or disconnect a device");
        self.subject.warning("MISSING_RIGHT", &message, &self.rights_fix())
    }

    pub fn unusable_credential(&self, error: &LoadError) -> Check {
        let check = if matches!(error, LoadError::OtherHost(_)) {
            let fix = format!("{}; if the host is right, {}", self.host_fix(), self.credential_fix());
            self.subject.problem("WRONG_HOST", &format!("the credential is not for {}", self.host), &fix)
        } else {
            self.subject.problem("UNUSABLE_CREDENTIAL", "cannot load the credential", &self.credential_fix())
        };
        Check { detail: error.to_string(), ..check }
    }

    /// Azure can return 401 for both a wrong key and a missing right. One accepted read proves that the key is right.
    fn denial(&self, probes: &Probes, clock_offset: i64) -> Option<Check> {
        let (_, error) = probes.denied.first()?;
        let is_authenticated = !probes.granted.is_empty() || matches!(error, AzureError::Forbidden { .. });
        let (kind, message, fix) = if is_authenticated {
            let mut rights: Vec<_> = probes.denied.iter().map(|(right, _)| *right).collect();
            rights.dedup();
            ("MISSING_RIGHT", format!("the credential lacks {}", rights.join(", ")), self.rights_fix())
        } else if !self.uses_key() {
            let fix = format!("{}; if it has the role, {}", self.rights_fix(), self.credential_fix());
            let message =
                "Azure rejects the token: it has no role, has expired, or is for another audience or tenant";
            ("TOKEN_REJECTED", message.to_owned(), fix)
        } else if clock_offset < 0 && clock_offset.unsigned_abs() >= SIGNATURE_LIFE.as_secs() {
            let message = "the node's clock is so far behind that its signatures have expired";
            ("CLOCK_SKEW", message.to_owned(), CLOCK_FIX.to_owned())
        } else {
            let fix = format!(
                "{}; if the key is right, check the policy's rights, the IP filter and disableLocalAuth",
                self.credential_fix()
            );
            (CheckKind::WrongKey.as_str(), "Azure rejects the key or its policy name".to_owned(), fix)
        };
        // The error's own text blames the key, which may contradict this diagnosis.
        let detail = error.details().map(ToString::to_string).unwrap_or_default();
        Some(Check { detail, ..self.subject.problem(kind, &message, &fix) })
    }

    fn failure(&self, error: &AzureError) -> Check {
        let problem = |kind, message, fix: &str| self.subject.problem(kind, message, fix);
        let mut check = match (error, error.failed_connect_step()) {
            (AzureError::Credential { source, .. }, _) => {
                return self.unusable_credential(&LoadError::Unusable(source.clone()));
            }
            (_, Some(ConnectStep::Dns)) => problem(
                "DNS",
                "the host name does not resolve",
                &format!(
                    "run `getent hosts {}` on the node; repair its DNS or {}",
                    self.host,
                    self.host_fix()
                ),
            ),
            (_, Some(ConnectStep::Tls)) => problem(
                "TLS",
                "the TLS handshake failed",
                "behind a TLS proxy or a private CA, add the CA certificate to azure.authority_file and restart the node; \
                 otherwise check the host name and the node's clock",
            ),
            (AzureError::Connect { .. } | AzureError::Deadline { .. } | AzureError::Broken { .. }, _) => {
                problem(
                    "UNREACHABLE",
                    "the service does not respond",
                    &format!(
                        "allow HTTPS from the node to {}, and check azure.addresses and azure.all_at",
                        self.host
                    ),
                )
            }
            _ if hub_refusal(error) == Some(HubRefusal::NotInTier) => self.subject.warning(
                "BASIC_TIER",
                "the hub's tier has no twins or direct methods, so nudges fail",
                &format!("`{}`, with S1 for B1, S2 for B2 or S3 for B3", az::upgrade_tier(self.host)),
            ),
            _ if hub_refusal(error) == Some(HubRefusal::OutOfMessages) => self.subject.out_of_messages(),
            (AzureError::Throttled { .. } | AzureError::Forbidden { .. }, _) => problem(
                "THROTTLED",
                "Azure is throttling requests, so the rights are not verified",
                "run `berth doctor` again in a minute; if this recurs, find the other users of the quota and compare \
                 it with `berth reconcile budget`",
            ),
            (AzureError::Unavailable { .. }, _) => problem(
                "UNAVAILABLE",
                "the service reports an outage",
                "check Resource Health in the Azure portal, then run `berth doctor` again; for a hub that stays down, see \"Losing a hub\" in the manual",
            ),
            _ => problem("WRONG_HOST", "the host does not respond like this Azure service", &self.host_fix()),
        };
        let may_be_deleted = matches!(check.kind.as_str(), "DNS" | "TLS" | "UNREACHABLE" | "WRONG_HOST");
        if self.service == ServiceKind::Hub && may_be_deleted {
            check.fix = format!("{}; {DELETED_HUB_FIX}", check.fix);
        }
        Check { detail: error.to_string(), ..check }
    }

    fn untested_writes(&self) -> Option<Check> {
        let (subject, message) = match self.service {
            ServiceKind::Dps { .. } => ("all scopes", "a read cannot prove the right to update enrollments"),
            // ServiceConnect covers both reads and nudges.
            ServiceKind::Hub if self.uses_key() => return None,
            ServiceKind::Hub => ("hubs with tokens", "a read cannot prove the right to nudge devices"),
            ServiceKind::ResourceManager => ("Traffic Manager", "access to profiles was not tested"),
        };
        let fix = match self.service {
            ServiceKind::Dps { .. } => {
                "run a drill, which moves a temporary device; see `berth drill --help`"
            }
            _ => "a drill does not test this, so migrate one test device; see `berth migrate plan --help`",
        };
        Some(Subject(subject.to_owned()).unverified("WRITE_ACCESS", message, fix))
    }

    fn uses_key(&self) -> bool {
        self.service != ServiceKind::ResourceManager && matches!(self.credential, CredentialRef::Stored(_))
    }

    fn host_fix(&self) -> String {
        match self.service {
            ServiceKind::Dps { scope } => {
                format!("correct the host: `berth scope update {scope} --service-host HOST`")
            }
            ServiceKind::Hub => format!("compare the hub's name with `{}`", az::LIST_HUBS),
            ServiceKind::ResourceManager => "correct azure.cloud".to_owned(),
        }
    }

    fn credential_fix(&self) -> String {
        let source = match self.credential {
            CredentialRef::Stored(source) | CredentialRef::TokenFile(source) => source,
            CredentialRef::Identity(identity) => {
                return format!(
                    "check that the node's VM or pod has the {identity} and reaches its token endpoint"
                );
            }
        };
        let command = match (self.service, self.uses_key()) {
            (ServiceKind::Dps { .. }, true) => az::show_key("dps", self.host),
            (ServiceKind::Hub, true) => az::show_key("hub", self.host),
            (ServiceKind::Dps { .. }, false) if self.host.ends_with(".us") => {
                az::show_token("azure-devices-provisioning.us")
            }
            (ServiceKind::Dps { .. }, false) => az::show_token("azure-devices-provisioning.net"),
            (ServiceKind::Hub, false) => az::show_token("iothubs.azure.net"),
            (ServiceKind::ResourceManager, _) => az::show_token(self.host),
        };
        format!("put the output of `{command}` in {source}")
    }

    fn rights_fix(&self) -> String {
        let command = match (self.service, self.uses_key()) {
            (ServiceKind::Dps { .. }, true) => {
                let command = az::create_dps_policy(self.host);
                return format!("run `{command}` ({}), then {}", az::DPS_CAUTION, self.credential_fix());
            }
            (ServiceKind::Hub, true) => {
                return format!("run `{}`, then {}", az::create_hub_policy(self.host), self.credential_fix());
            }
            (ServiceKind::Dps { .. }, false) => {
                az::assign_role("Device Provisioning Service Data Contributor", "dps", self.host)
            }
            (ServiceKind::Hub, false) => az::assign_role("IoT Hub Data Contributor", "hub", self.host),
            (ServiceKind::ResourceManager, _) => az::assign_role("Reader", "dps", "DPS_NAME"),
        };
        format!("`{command}`")
    }
}

fn clock_skew(offset: i64) -> Option<Check> {
    let seconds = offset.unsigned_abs();
    let message = format!("the node's clock is {} Azure's", if offset < 0 { "behind" } else { "ahead of" });
    (seconds > CLOCK_OFFSET_SECONDS_MAX).then(|| Check {
        detail: format!("the difference is {seconds} s"),
        ..Subject("clock".to_owned()).problem("CLOCK_SKEW", &message, CLOCK_FIX)
    })
}
