use std::future::pending;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Spawns a task that panics after each of these run times in seconds, and then runs well. Returns its start times.
fn spawn_failing(tasks: &mut Tasks, run_times: &'static [u32]) -> Arc<Mutex<Vec<u64>>> {
    let origin = Instant::now();
    let starts = Arc::<Mutex<Vec<u64>>>::default();
    let run = move |starts: Arc<Mutex<Vec<u64>>>| async move {
        let run_time = run_times.get(starts.lock().len());
        starts.lock().push(origin.elapsed().as_secs());
        let Some(run_time) = run_time else { return pending().await };
        sleep(SECOND * *run_time).await;
        panic!("a bug");
    };
    tasks.spawn("failing", Task::restartable(Arc::clone(&starts), run));
    starts
}

#[tokio::test(start_paused = true)]
async fn delay_grows_to_a_limit() {
    let mut tasks = Tasks::default();
    let starts = spawn_failing(&mut tasks, &[0; 8]);
    assert!(timeout(1_000 * SECOND, tasks.panics().fatal()).await.is_err());
    assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
}

#[tokio::test(start_paused = true)]
async fn good_run_resets_the_delay() {
    let mut tasks = Tasks::default();
    let starts = spawn_failing(&mut tasks, &[0, 0, 40]);
    sleep(100 * SECOND).await;
    assert_eq!(*starts.lock(), [0, 1, 3, 44]);
}

#[tokio::test(start_paused = true)]
async fn panic_is_recent_until_the_task_has_run_well() {
    let mut tasks = Tasks::default();
    spawn_failing(&mut tasks, &[0; 8]);
    for _ in 0..183 + 29 {
        sleep(SECOND).await;
        assert_eq!(tasks.panics().recent(), ["failing"]);
    }
    sleep(2 * SECOND).await;
    assert!(tasks.panics().recent().is_empty());
}

#[tokio::test]
async fn task_that_returns_does_not_restart() {
    let mut tasks = Tasks::default();
    tasks.spawn("short", Task::restartable((), |()| async {}));
    tasks.join_next().await.unwrap().unwrap();
    assert!(tasks.panics().recent().is_empty());
}

#[tokio::test]
async fn panic_of_an_essential_task_is_fatal() {
    let mut tasks = Tasks::default();
    tasks.spawn("store", Task::essential(async { panic!("a bug") }));
    assert_eq!(tasks.panics().fatal().await, "store");
}

#[test]
fn only_a_constant_message_is_shown() {
    assert_eq!(panic_message(&"a bug"), "a bug");
    assert!(!panic_message(&"SharedAccessKey=abc".to_owned()).contains("abc"));
}
