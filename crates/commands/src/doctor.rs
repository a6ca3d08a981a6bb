//! `berth doctor`: read-only checks of the cluster and its access to Azure.

use std::io;
use std::time::Duration;

use berth_auth::tls::{Tls, Validity};
use berth_client::v1::{Check, CheckStatus};
use berth_client::{Client, v1};
use berth_proto::convert::duration_message;
use berth_proto::kinds::{CheckKind, ConditionKind};
use clap::Args;
use serde_json::json;

use crate::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use crate::options::GlobalArgs;
use crate::parse;
use crate::screen::{Format, Screen, stderr_is_terminal};

/// Results of one status and kind that are printed without `--all`.
const SIMILAR_MAX: usize = 5;

/// Flags of `berth doctor`.
#[derive(Debug, Args)]
#[command(after_help = "\
Every node tests its own credentials with reads that count against the Azure budgets.
Exit codes: 1 if there is a problem, otherwise 4 if a check did not finish. Warnings do not change the exit code.")]
pub struct DoctorArgs {
    /// Time limit for the Azure checks (at most 9m)
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = parse::duration)]
    time_limit: Duration,
    /// Print every result instead of five of each kind
    #[arg(long)]
    all: bool,
}

pub async fn run(common: &GlobalArgs, args: DoctorArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let mut checks = match client.status(v1::StatusRequest {}).await {
        Ok(status) => {
            if stderr_is_terminal() {
                screen.print_note(&format!("Checking for up to {} s...", args.time_limit.as_secs()));
            }
            let client = client.with_deadline(args.time_limit.saturating_add(common.timeout));
            [cluster_checks(&status), azure_checks(&client, &status, args.time_limit).await?].concat()
        }
        Err(error) if error.is_access_denied() => return Err(error.into()),
        Err(error) => vec![incomplete("cluster", &error, "start `berth server`, or correct --endpoints")],
    };
    checks.extend(client.tls().and_then(Tls::validity).and_then(certificate_check));
    checks.sort_by_key(|check| check.status);
    let count = |status| checks.iter().filter(|check| check.status() == status).count();
    let (problems, unfinished) = (count(CheckStatus::Problem), count(CheckStatus::Incomplete));
    if screen.format == Format::Table {
        print_checks(&checks, if args.all { usize::MAX } else { SIMILAR_MAX }, screen)?;
        screen.print_text("")?;
        screen.print_text(&format!(
            "Problems: {problems}. Incomplete: {unfinished}. Warnings: {}. Unverified: {}. Passed: {}.",
            count(CheckStatus::Warning),
            count(CheckStatus::Unverified),
            count(CheckStatus::Ok)
        ))?;
    } else {
        let checks: Vec<_> = checks.iter().map(berth_json::plan::Check::new).collect();
        screen.print_object(&json!({ "ok": problems + unfinished == 0, "checks": checks }))?;
    }
    Ok(match (problems, unfinished) {
        (0, 0) => EXIT_DONE,
        (0, _) => EXIT_UNAVAILABLE,
        _ => EXIT_REFUSED,
    })
}

fn cluster_checks(status: &v1::StatusResponse) -> Vec<Check> {
    if status.conditions.is_empty() && status.serving_writes {
        return vec![Check {
            status: CheckStatus::Ok.into(),
            kind: "CLUSTER".to_owned(),
            subject: "cluster".to_owned(),
            message: format!("node {} is the leader, and no condition is reported", status.leader_id),
            ..Check::default()
        }];
    }
    let checks = status.conditions.iter().cloned().map(|condition| Check {
        status: CheckStatus::Problem.into(),
        kind: condition.kind,
        subject: if condition.subject.is_empty() { "cluster".to_owned() } else { condition.subject },
        message: condition.problem,
        fix: condition.fix,
        ..Check::default()
    });
    checks.collect()
}

/// The nodes watch only their own certificates.
fn certificate_check(validity: Validity) -> Option<Check> {
    Some(Check {
        status: CheckStatus::Warning.into(),
        kind: ConditionKind::CertificateExpiring.to_string(),
        subject: "this client".to_owned(),
        message: validity.client_problem(validity.seconds_left())?,
        fix: Validity::CLIENT_FIX.to_owned(),
        ..Check::default()
    })
}

async fn azure_checks(
    client: &Client,
    status: &v1::StatusResponse,
    time_limit: Duration,
) -> Result<Vec<Check>, Failure> {
    let fix = "the checks need a leader that runs this version; see `berth cluster status`";
    let lacks_quorum = status.conditions.iter().any(|condition| condition.kind == ConditionKind::NoQuorum);
    if status.leader_id == 0 || lacks_quorum {
        return Ok(vec![incomplete("Azure", &"the cluster has no leader", fix)]);
    }
    match client.diagnose(v1::DiagnoseRequest { time_limit: Some(duration_message(time_limit)) }).await {
        Ok(response) => Ok(response.checks),
        Err(error) if error.is_access_denied() => Err(error.into()),
        Err(error) => Ok(vec![incomplete("Azure", &error, fix)]),
    }
}

fn incomplete(subject: &str, cause: &impl ToString, fix: &str) -> Check {
    Check {
        status: CheckStatus::Incomplete.into(),
        kind: CheckKind::NotChecked.to_string(),
        subject: subject.to_owned(),
        nodes: Vec::new(),
        message: "the checks could not run".to_owned(),
        detail: cause.to_string(),
        fix: fix.to_owned(),
    }
}

/// Prints the most severe results last, next to the summary.
fn print_checks(checks: &[Check], similar_max: usize, screen: &mut Screen) -> io::Result<()> {
    let mut print = |label: &str, text: &str| screen.print_text(&format!("{label:10}  {text}"));
    for similar in checks.chunk_by(|a, b| (a.status, &a.kind) == (b.status, &b.kind)).rev() {
        for check in similar.iter().take(similar_max) {
            let nodes = if check.nodes.is_empty() {
                String::new()
            } else {
                format!(" on {}", check.nodes.join(", "))
            };
            print(
                status_name(check),
                &format!("{}{nodes}: {} [{}]", check.subject, check.message, check.kind),
            )?;
            let action = if check.status() == CheckStatus::Unverified { "Next" } else { "Fix" };
            for (label, text) in [("Cause", &check.detail), (action, &check.fix)] {
                if !text.is_empty() {
                    print("", &format!("{label}: {text}"))?;
                }
            }
        }
        if let Some(next) = similar.get(similar_max) {
            let more = similar.len() - similar_max;
            print(status_name(next), &format!("{more} more; --all lists them [{}]", next.kind))?;
        }
    }
    Ok(())
}

fn status_name(check: &Check) -> &'static str {
    check.status().as_str_name().trim_start_matches("CHECK_STATUS_")
}
