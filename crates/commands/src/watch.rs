//! `berth watch`: prints changes as they happen.

mod print;

use std::sync::Arc;
use std::time::Duration;

use berth_client::v1::watch_request::Start;
use berth_client::{ApiError, Error, v1};
use berth_io::shell;
use berth_json::format::hex;
use clap::Args;
use parking_lot::Mutex;

use crate::device::FilterArgs;
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::signals::Signals;
use crate::{position, present};

/// Pause between two rounds of attempts during an outage.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// After a signal, the time that a blocked write to stdout gets to finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Flags of `berth watch`.
#[derive(Debug, Args)]
#[command(after_help = "\
A change matches a filter if the device's state before or after it matches.
JSON output has one event per line. Pass the last `token` to --after to resume. If the watch stopped or changed
nodes within a revision, it prints that revision again.")]
pub struct WatchArgs {
    /// Only these devices, at most 10,000
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    #[command(flatten)]
    filter: FilterArgs,
    /// First print the current state of the devices; with --after TOKEN, restart an interrupted list of them
    #[arg(long)]
    initial: bool,
    /// Start after a token, a revision, a time such as `2026-12-01 08:00`, or an age such as 2h
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, alias = "since")]
    after: Option<String>,
    /// Start at the oldest change in the history
    #[arg(long, conflicts_with_all = ["initial", "after"])]
    from_oldest: bool,
    /// Print one event for each wave of a cut-over, instead of its devices; filters do not apply to waves
    #[arg(long)]
    compact: bool,
    /// Exit after the changes that exist now
    #[arg(long)]
    stop_at_head: bool,
}

/// The command that continues after the last printed message, once there is one.
type Resume = Arc<Mutex<Option<String>>>;

pub async fn run(common: &GlobalArgs, args: WatchArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (resume, stderr) = (Resume::default(), screen.stderr());
    let print_resume = {
        let resume = resume.clone();
        move || {
            if let Some(command) = resume.lock().take() {
                stderr.data(&format!("To resume: {}", stderr.command(&command)));
            }
        }
    };
    // An interrupted `--stop-at-head` has printed only a part of its result.
    let code = if args.stop_at_head { EXIT_REFUSED } else { EXIT_DONE };
    let (mut signals, mut late_signals, print_late) =
        (Signals::new()?, Signals::new()?, print_resume.clone());
    // A reader that has stalled blocks this task in a write, so another task must end the process.
    tokio::spawn(async move {
        late_signals.next().await;
        tokio::time::sleep(STOP_TIMEOUT).await;
        print_late();
        std::process::exit(code.into());
    });
    let result = tokio::select! {
        biased;
        _ = signals.next() => Ok(code),
        result = follow(common, &args, &resume, screen) => result,
    };
    if !result.as_ref().is_err_and(Failure::is_silent) {
        print_resume();
    }
    result
}

async fn follow(
    common: &GlobalArgs,
    args: &WatchArgs,
    resume: &Resume,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let client = common.client()?;
    let after = match &args.after {
        Some(text) => Some((text, position::parse(&client, text).await?)),
        None => None,
    };
    let start = match (args.initial, after.as_ref().map(|(_, position)| position.start.clone())) {
        (true, None) => Some(Start::Initial(Default::default())),
        (true, Some(Start::AfterToken(token))) => Some(Start::Initial(token)),
        (true, Some(_)) => {
            return Err(Failure::usage(
                "--initial prints the current state, so it takes no revision or time; omit one of --initial and --after",
            ));
        }
        (false, start) => start.or(args.from_oldest.then_some(Start::Last(u64::MAX))),
    };
    let request = v1::WatchRequest {
        filter: Some(args.filter.clone().into_filter()),
        device_ids: args.ids.clone(),
        start,
        stop_at_head: args.stop_at_head,
        compact: args.compact,
        summarize: false,
    };
    let (flags, ids) =
        (flags(common, &request), shell::operands(&Vec::from_iter(args.ids.iter().map(String::as_str))));
    let mut watch = match (client.watch(request).await, &after) {
        (Ok(watch), _) => watch,
        (Err(error), Some((text, position))) => {
            let (advice, failure) = (advice(&error), position::failure_at(error, text, position));
            return Err(Failure { message: failure.message + advice, ..failure });
        }
        (Err(error), None) => return Err(position::failure(error)),
    };
    if let Some(time) = after.and_then(|(_, position)| position.time_text()) {
        screen.print_note(&format!("Starting after {time}."));
    }
    // Text output has no progress events, so the command prints a note once it follows changes.
    let (mut announces, mut is_in_outage) = (screen.format == Format::Table && !args.stop_at_head, false);
    loop {
        let message = match watch.next().await {
            Ok(Some(message)) => message,
            Ok(None) => {
                resume.lock().take();
                return Ok(EXIT_DONE);
            }
            Err(error) if error.is_unavailable() && !args.stop_at_head => {
                if !std::mem::replace(&mut is_in_outage, true) {
                    screen.print_diagnostic(&format!(
                        "the cluster is unavailable; the watch keeps trying: {error}"
                    ));
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
            Err(error) => {
                let (advice, failure) = (advice(&error), position::failure(error));
                resume.lock().take_if(|_| !advice.is_empty());
                return Err(Failure { message: failure.message + advice, ..failure });
            }
        };
        if std::mem::take(&mut is_in_outage) {
            screen.print_note("The watch has resumed without a gap.");
        }
        let revision = present::revision(message.header.as_ref());
        let token =
            message.header.as_ref().map(|header| hex(&header.token)).filter(|token| !token.is_empty());
        let start = match &token {
            Some(token) => Some(format!("--after {token}")),
            None if message.initial_token.is_empty() => None,
            None => Some(format!("--initial --after {}", hex(&message.initial_token))),
        };
        print::message(message, screen)?;
        if let Some(start) = start {
            *resume.lock() = Some(format!("berth watch {start}{flags} {ids}").trim_end().to_owned());
        }
        if token.is_some() && std::mem::take(&mut announces) {
            screen.print_note(&format!("Watching changes after revision {revision}."));
        }
    }
}

/// Returns the next step if the watch cannot continue without a gap, or else an empty string.
fn advice(error: &Error) -> &'static str {
    match error.api_error() {
        Some(
            ApiError::Simple { reason: v1::ErrorReason::HistoryTrimmed, .. }
            | ApiError::TokenBeforeRestore { .. },
        ) => "; to rebuild a copy of the directory, run the watch with --initial and without --after",
        _ => "",
    }
}

/// Returns the flags that a resumed watch repeats, each after a space.
fn flags(common: &GlobalArgs, request: &v1::WatchRequest) -> String {
    let v1::DeviceFilter { hub, stamp, scope, statuses, labels } = request.filter.clone().unwrap_or_default();
    let mut options = vec![("--hub", hub), ("--stamp", stamp), ("--scope", scope)];
    options.extend(statuses.iter().map(|status| ("--status", present::status(*status).to_lowercase())));
    options.extend(labels.iter().map(|(key, value)| ("--label", format!("{key}={value}"))));
    options.extend((common.output != Format::Table).then(|| ("--output", "jsonl".to_owned())));
    let options = options.iter().filter(|(_, value)| !value.is_empty());
    let switches = [(request.compact, " --compact"), (request.stop_at_head, " --stop-at-head")];
    let mut flags = String::from_iter(switches.iter().filter_map(|(is_set, flag)| is_set.then_some(*flag)));
    flags.extend(options.map(|(flag, value)| format!(" {}", shell::option(flag, value))));
    flags
}
