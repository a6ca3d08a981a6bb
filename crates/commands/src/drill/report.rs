//! The assumptions about Azure, and what a drill has found out about them.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::savings::Saving;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::screen::{Format, Screen};

pub(super) struct Assumption {
    /// Part of the JSON output. `docs/reference/azure.md` lists the same names and texts.
    name: &'static str,
    text: &'static str,
    /// The consequence for the user if Azure differs.
    consequence: &'static str,
}

pub(super) const FIELDS: Assumption = Assumption {
    name: "enrollment-fields",
    text: "An enrollment keeps its keys and other fields through an update.",
    consequence: "A migration damages enrollments, so do not migrate real devices.",
};
pub(super) const REPROVISIONING: Assumption = Assumption {
    name: "reprovisioning",
    text: "A device that registers again goes to the hub in its enrollment.",
    consequence: "A handover never finishes, and a cut-over makes its devices unreachable.",
};
pub(super) const RECORD: Assumption = Assumption {
    name: "registration-record",
    text: "The registration record names the hub at which the device last registered.",
    consequence: "Berth can miss a move, or list a correct mapping as drift.",
};
pub(super) const LOOKUP: Assumption = Assumption {
    name: "lookup",
    text: "Lookups follow the device in a handover and in a rollback.",
    consequence: "Services call the old hub after a device has moved.",
};
pub(super) const TWIN: Assumption = Assumption {
    name: "twin",
    text: "DPS copies the twin to the new hub.",
    consequence: "Devices lose their twins in a migration, so export the twins first.",
};
pub(super) const OLD_IDENTITY: Assumption = Assumption {
    name: "old-identity",
    text: "DPS removes the identity from the old hub.",
    consequence: "Moved devices can still connect to the old hub, so delete their identities there.",
};
pub(super) const ETAGS: Assumption = Assumption {
    name: "etags",
    text: "DPS answers 412 to an update or deletion under an outdated ETag. Even an identical update changes the ETag.",
    consequence: "Berth can overwrite another change, so stop other tools during a migration.",
};
pub(super) const RECORD_DELETION: Assumption = Assumption {
    name: "record-deletion",
    text: "Without a registration record, a device registers at the new hub and DPS leaves the old identity.",
    consequence: "An evacuation from a lost hub may never settle, so plan for Azure's hub failover.",
};
pub(super) const INITIAL_TWIN: Assumption = Assumption {
    name: "initial-twin",
    text: "Without a registration record, the new hub gets the enrollment's initial twin.",
    consequence: "Check the twins after an evacuation from a lost hub.",
};
pub(super) const OLD_TWIN: Assumption = Assumption {
    name: "old-twin",
    text: "Without a registration record, the old hub keeps its twin.",
    consequence: "You cannot recover twins from a lost hub after an evacuation.",
};
pub(super) const UNLINKED_HOST: Assumption = Assumption {
    name: "unlinked-host",
    text: "DPS answers 400 to an enrollment that names an unlinked host.",
    consequence: "Berth does not try a hub's other host name, so link all hubs by the same form.",
};
pub(super) const API_VERSION: Assumption = Assumption {
    name: "api-version",
    text: "DPS answers 400 to an unsupported API version.",
    consequence: "Berth cannot fall back to the older version if an instance lacks the current one.",
};
pub(super) const DISABLED_MOVE: Assumption = Assumption {
    name: "disabled-move",
    text: "DPS moves a disabled identity with its twin. It arrives enabled, or with its status reason.",
    consequence: "Devices can stay disabled or lose their twins, so do not use --disconnect.",
};
pub(super) const STATUS_KEYS: Assumption = Assumption {
    name: "status-keys",
    text: "An identity keeps its keys when it is disabled and enabled.",
    consequence: "A disconnect locks devices out, so do not use --disconnect.",
};
pub(super) const TWIN_STATUS: Assumption = Assumption {
    name: "twin-status",
    text: "The twin of a disabled identity shows its status and reason, or is not found.",
    consequence: "A move can enable a revoked device, so sweep before each move.",
};
pub(super) const MARKER_QUERY: Assumption = Assumption {
    name: "marker-query",
    text: "A query finds an identity by its status reason.",
    consequence: "After a leader change, devices can stay disabled, so do not use --disconnect.",
};
pub(super) const ID_QUERY: Assumption = Assumption {
    name: "id-query",
    text: "A query finds a device in a list of 100 double-quoted IDs.",
    consequence: "Berth polls DPS instead, so a move of sleeping devices is slower and costs more.",
};
pub(super) const QUEUE_QUERY: Assumption = Assumption {
    name: "queue-query",
    text: "A query finds a device by the number of its queued messages.",
    consequence: "Berth sees only the queues of its sample, so let them empty before you point a group.",
};
pub(super) const MOVE_ONTO_COPY: Assumption = Assumption {
    name: "move-onto-copy",
    text: "A move replaces an old identity and its twin at the new hub.",
    consequence: "Devices that return to a hub get their old twins, so delete the old identities first.",
};
pub(super) const EXISTING_TWIN: Assumption = Assumption {
    name: "existing-twin",
    text: "Without a registration record, DPS keeps the twin of an existing identity.",
    consequence: "A standby hub does not preserve twins.",
};
pub(super) const EXISTING_KEYS: Assumption = Assumption {
    name: "existing-keys",
    text: "Without a registration record, DPS gives an existing identity the enrollment's keys.",
    consequence: "Devices cannot connect to a standby hub unless you copy their keys.",
};
pub(super) const CONFIGURATION_RIGHT: Assumption = Assumption {
    name: "configuration-right",
    text: "The hub credential may list configurations.",
    consequence: "With this credential, --disconnect holds every IoT Edge device, and plans cannot compare configurations.",
};
pub(super) const GROUP_MOVE: Assumption = Assumption {
    name: "group-move",
    text: "A member of a group follows a change of the group's hubs.",
    consequence: "Pointing a group at a hub does not move its devices, so do not migrate groups in that way.",
};
pub(super) const GROUP_PAGE: Assumption = Assumption {
    name: "group-page",
    text: "The page of a group shows a member's new hub, with the time of its registration.",
    consequence: "Berth reads each moved member on its own, so it follows a large unannounced move slowly.",
};

const CHECKED: [Assumption; 24] = [
    FIELDS,
    REPROVISIONING,
    RECORD,
    LOOKUP,
    TWIN,
    OLD_IDENTITY,
    ETAGS,
    RECORD_DELETION,
    INITIAL_TWIN,
    OLD_TWIN,
    UNLINKED_HOST,
    API_VERSION,
    DISABLED_MOVE,
    STATUS_KEYS,
    TWIN_STATUS,
    MARKER_QUERY,
    ID_QUERY,
    QUEUE_QUERY,
    MOVE_ONTO_COPY,
    EXISTING_TWIN,
    EXISTING_KEYS,
    CONFIGURATION_RIGHT,
    GROUP_MOVE,
    GROUP_PAGE,
];

/// The name and text of each assumption that no drill checks, and the reason.
const UNCHECKED: [[&str; 3]; 18] = [
    [
        "hub-down",
        "Without a registration record, a device can register while its old hub is down.",
        "the drill cannot take a hub down",
    ],
    [
        "other-enrollments",
        "Group, X.509 and TPM enrollments behave in the same way.",
        "the drill uses a symmetric key, and a group only with --group",
    ],
    [
        "quota",
        "A bulk call costs one DPS operation, and a registration costs none.",
        "a test would use up the quota of your devices",
    ],
    [
        "missing-right",
        "Azure answers 401 or 403 to a missing right, and the doctor's fixes work.",
        "the drill needs all rights, and runs no `az` command",
    ],
    [
        "entra",
        "The documented Entra roles suffice, and only Government's DPS has its own token audience.",
        "the drill cannot see an identity's roles",
    ],
    [
        "applied-list",
        "The twin of an IoT Edge agent lists its applied deployments.",
        "the drill creates no deployment",
    ],
    [
        "twin-etag",
        "A write of a desired property changes the twin's ETag.",
        "the drill writes no twin under an ETag",
    ],
    [
        "initial-version",
        "The initial twin's desired properties have version 1.",
        "the drill reads no metadata",
    ],
    [
        "group-block",
        "A disabled individual enrollment blocks a member of a group, also of an X.509 group.",
        "the drill revokes no device",
    ],
    [
        "keyless-import",
        "An import job generates omitted keys, and X.509 devices can use their copies.",
        "the drill starts no job",
    ],
    [
        "move-events",
        "A move by DPS raises DeviceCreated and DeviceDeleted.",
        "the drill subscribes to no event",
    ],
    [
        "dps-lag",
        "A read of DPS shows each change within five seconds.",
        "one device cannot show the longest lag",
    ],
    [
        "page-lag",
        "A group's page lags too briefly for a device to leave its hub and return.",
        "one device cannot show the longest lag",
    ],
    [
        "page-quota",
        "A page of a group costs one DPS operation.",
        "a test would use up the quota of your devices",
    ],
    [
        "connection-state",
        "A twin shows a working device as connected or active, unless it belongs to IoT Edge.",
        "the drill's device does not connect",
    ],
    [
        "prompt-drop",
        "A hub closes a device's connection as soon as its identity is disabled.",
        "the drill's device does not connect",
    ],
    ["hub-resource", "Reader may read a hub's settings and TotalMessages quota.", "the doctor checks this"],
    ["fallback", "A hub without a fallbackRoute drops unrouted messages.", "the drill reads no telemetry"],
];

enum Finding {
    Confirmed,
    /// Holds what the drill observed.
    Differs(String),
    NotChecked(&'static str),
}

#[derive(Default)]
pub(super) struct Findings {
    assumptions: BTreeMap<&'static str, Finding>,
    /// Empty if the drill has stopped early.
    pub savings: Vec<Saving>,
}

impl Findings {
    /// Records one observation. The first difference is final.
    pub fn record(&mut self, assumption: &Assumption, difference: Option<String>) {
        if !matches!(self.assumptions.get(assumption.name), Some(Finding::Differs(_))) {
            self.assumptions.insert(assumption.name, difference.map_or(Finding::Confirmed, Finding::Differs));
        }
    }

    /// Records an observation, and fails if it differs.
    pub fn require(&mut self, assumption: &Assumption, difference: Option<String>) -> Result<(), Failure> {
        let failure = difference.as_ref().map(|seen| format!("the drill cannot continue, because {seen}"));
        self.record(assumption, difference);
        failure.map_or(Ok(()), |message| Err(Failure::refused(message)))
    }

    pub fn skip(&mut self, assumption: &Assumption, reason: &'static str) {
        self.assumptions.entry(assumption.name).or_insert(Finding::NotChecked(reason));
    }
}

/// The result of one assumption.
struct Line<'a> {
    name: &'a str,
    text: &'a str,
    status: &'a str,
    /// The observed difference, or the reason for not checking.
    detail: Option<&'a str>,
    consequence: Option<&'a str>,
}

pub(super) struct Report<'a> {
    name: &'a str,
    is_clean_only: bool,
    pub findings: Findings,
    /// The reason why the steps stopped early.
    pub failure: Option<Failure>,
}

impl<'a> Report<'a> {
    pub fn new(name: &'a str, is_clean_only: bool) -> Self {
        Self { name, is_clean_only, findings: Findings::default(), failure: None }
    }

    fn lines(&self) -> Vec<Line<'_>> {
        let checked = CHECKED.iter().map(|&Assumption { name, text, consequence }| {
            let (status, detail, consequence) = match self.findings.assumptions.get(name) {
                Some(Finding::Confirmed) => ("CONFIRMED", None, None),
                Some(Finding::Differs(seen)) => ("DIFFERS", Some(seen.as_str()), Some(consequence)),
                Some(Finding::NotChecked(reason)) => ("NOT CHECKED", Some(*reason), None),
                None => ("NOT CHECKED", Some("the drill stopped early"), None),
            };
            Line { name, text, status, detail, consequence }
        });
        let unchecked = UNCHECKED.map(|[name, text, reason]| Line {
            name,
            text,
            status: "NOT CHECKED",
            detail: Some(reason),
            consequence: None,
        });
        checked.chain(unchecked).filter(|_| !self.is_clean_only).collect()
    }

    /// Prints the report and returns the exit code.
    pub fn print(self, remains: &[String], screen: &mut Screen) -> Result<u8, Failure> {
        let (name, lines) = (self.name, self.lines());
        let is_ok = self.failure.is_none()
            && remains.is_empty()
            && lines.iter().all(|line| line.consequence.is_none());
        for Line { name, text, status, detail, consequence } in &lines {
            let detail = match (detail, consequence) {
                (Some(seen), Some(consequence)) => format!(" Observed: {seen}. {consequence}"),
                (Some(reason), None) => format!(" Reason: {reason}."),
                (None, _) => String::new(),
            };
            screen.print_text(&format!("{status:11}  {name:19}  {text}{detail}"))?;
        }
        for saving in &self.findings.savings {
            screen.print_text(&saving.to_string())?;
        }
        for remain in remains {
            screen.print_text(&format!("MAY REMAIN   {remain}"))?;
        }
        if remains.is_empty() {
            screen.print_text(&format!("Nothing named {name} remains."))?;
        }
        if screen.format != Format::Table {
            screen.print_object(&json!({
                "name": name,
                "version": env!("CARGO_PKG_VERSION"),
                "ok": is_ok,
                "assumptions": lines.iter().map(line_json).collect::<Value>(),
                "savings": self.findings.savings.iter().map(Saving::to_json).collect::<Value>(),
                "error": self.failure.as_ref().map(|failure| &failure.message),
                "remains": remains,
            }))?;
        }
        screen.flush()?;
        if !remains.is_empty() {
            screen.print_diagnostic(&format!(
                "the clean-up is incomplete; repeat the command with `--clean {name}`"
            ));
        }
        self.failure.map_or(Ok(if is_ok { EXIT_DONE } else { EXIT_REFUSED }), Err)
    }
}

fn line_json(line: &Line<'_>) -> Value {
    json!({
        "name": line.name,
        "assumption": line.text,
        "status": line.status.replace(' ', "_"),
        "detail": line.detail,
        "consequence": line.consequence,
    })
}
