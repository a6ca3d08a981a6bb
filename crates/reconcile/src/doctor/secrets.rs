//! Names the topology fields in which an earlier release stored a secret.

use berth_core::{ObjectKind, StoredSecret, Topology};
use berth_proto::v1::Check;

use super::check::Subject;

const KIND: &str = "SECRET_IN_TOPOLOGY";

pub fn check(topology: &Topology) -> Vec<Check> {
    let check = |StoredSecret { kind, name, field }| {
        let operand = berth_io::shell::operand(name);
        let (subject, message) =
            (Subject::new(&kind.to_string(), name), format!("`{field}` holds what looks like a secret"));
        let fix =
            |step: String| format!("{step}, and rotate the secret, because the log and backups keep it");
        let correction = match (kind, field) {
            // Only deletion changes a name, so a name that merely looks secret must not fail the diagnosis.
            (_, "name" | "key") => {
                let step = format!("if it is one, run `berth {kind} delete` or `berth apply --prune`");
                return subject.warning(KIND, &message, &fix(step));
            }
            (ObjectKind::Hub, _) => "correct the hub's `routing` with `berth apply`".to_owned(),
            (_, "labels") => format!("run `berth stamp update --keep-labels --label KEY=VALUE {operand}`"),
            _ => format!("run `berth {kind} update --{} VALUE {operand}`", field.replace('_', "-")),
        };
        subject.problem(KIND, &message, &fix(correction))
    };
    topology.stored_secrets().into_iter().map(check).collect()
}
