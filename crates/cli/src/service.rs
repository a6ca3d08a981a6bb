//! Configures, starts and stops a node or a gateway. A signal always ends the process.

use std::path::{Path, PathBuf};
use std::time::Duration;

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::Screen;
use berth_commands::signals::Signals;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// Maximum wait for an interrupted start to release what it holds.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(1);
/// Longer than the limits of all steps of a graceful stop together.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const PARENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the settings of the configuration file, if there is one.
pub(crate) fn read_settings<T: DeserializeOwned + Default>(file: Option<&Path>) -> Result<T, Failure> {
    let Some(file) = file else { return Ok(T::default()) };
    berth_server::config::from_file(file).map_err(|error| Failure::usage(error.to_string()))
}

/// Overrides `setting` if `flag` is set.
pub(crate) fn apply_flag<T: Clone>(setting: &mut Option<T>, flag: &Option<T>) {
    if flag.is_some() {
        setting.clone_from(flag);
    }
}

/// Runs `start` on a thread that may block, because a service reads its files when it starts. Returns the name of a
/// signal that arrives first.
pub(crate) async fn start<T: Send + 'static>(
    start: BoxFuture<'static, T>,
    signals: &mut Signals,
) -> Result<Result<T, &'static str>, Failure> {
    let (runtime, (cancel, cancelled)) = (Handle::current(), oneshot::channel::<()>());
    let mut task = tokio::task::spawn_blocking(move || {
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = cancelled => None,
                started = start => Some(started),
            }
        })
    });
    tokio::select! {
        started = &mut task => started.ok().flatten().map(Ok).ok_or_else(|| Failure::refused("the start panicked")),
        signal = signals.next() => {
            drop(cancel);
            let _ = tokio::time::timeout(CANCEL_TIMEOUT, task).await;
            Ok(Err(signal))
        }
    }
}

/// Runs `stop` for a limited time. The limit does not use the runtime's timers, which stop if its threads block.
pub(crate) async fn stop(extra_time: Duration, stop: BoxFuture<'static, ()>) -> Result<(), Failure> {
    let limit = STOP_TIMEOUT + extra_time;
    let (timer, expired) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        std::thread::sleep(limit);
        drop(timer);
    });
    tokio::select! {
        () = stop => Ok(()),
        _ = expired => Err(Failure::refused(format!("the graceful stop took over {} s", limit.as_secs()))),
    }
}

/// Ends this process when the process `parent` ends, even if that is killed.
pub(crate) fn exit_with(parent: u32) -> std::io::Result<()> {
    // Only the kernel can end a frozen process.
    #[cfg(target_os = "linux")]
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    // This thread covers other systems, and a parent that has already ended.
    std::thread::spawn(move || {
        while std::os::unix::process::parent_id() == parent {
            std::thread::sleep(PARENT_CHECK_INTERVAL);
        }
        std::process::exit(1);
    });
    Ok(())
}

/// Returns the configuration file, unless it is a pipe, which can be read only once.
pub(crate) fn reloadable(file: Option<&Path>) -> Option<PathBuf> {
    file.filter(|file| file.is_file()).map(Path::to_owned)
}

/// Prints the result of a successful `--check`.
pub(crate) fn print_valid(file: Option<&Path>, screen: &mut Screen) -> Result<u8, Failure> {
    let file = file.map(|file| file.display().to_string());
    let text = match &file {
        Some(file) => format!("The configuration in {file} is valid."),
        None => "The configuration is valid. It uses no file.".to_owned(),
    };
    screen.print_result(&text, &serde_json::json!({ "ok": true, "config": file }))?;
    Ok(EXIT_DONE)
}
