//! The troubles of the sick stamp, and the calls that its apps make meanwhile.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::world::{PRESENT, SICK, StampWorld, device};
use crate::moves::dev::Counts;
use crate::moves::gateway::{Outcome, TWIN_READ};

#[derive(Clone, Copy)]
pub enum Trouble {
    Hang,
    Throttle,
    Missing,
}

impl Trouble {
    pub const ALL: [Self; 3] = [Self::Hang, Self::Throttle, Self::Missing];

    pub fn title(self) -> &'static str {
        match self {
            Self::Hang => "two hubs hang",
            Self::Throttle => "a hub throttles",
            Self::Missing => "devices are missing",
        }
    }

    fn calls_per_second(self) -> u32 {
        match self {
            // This rate fills the gateway's 1,024 permits in 17 s.
            Self::Hang => 60,
            Self::Throttle => 30,
            // This is twice Berth's budget at DPS.
            Self::Missing => 20,
        }
    }

    /// Keeps the trouble up until `stop` ends. Panics unless it has shown its effect.
    pub async fn cause(self, world: &Arc<StampWorld>, mut stop: oneshot::Receiver<()>) {
        match self {
            Self::Hang => world.relay.hang(),
            Self::Throttle => world.throttle(SICK[0], "hub", u32::MAX).await,
            Self::Missing => {}
        }
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / self.calls_per_second());
        let mut calls = JoinSet::new();
        loop {
            tokio::select! {
                _ = &mut stop => break,
                _ = ticks.tick() => calls.spawn(self.call(Arc::clone(world), calls.len())),
            };
        }

        let started = calls.len();
        let ended = std::iter::from_fn(|| calls.try_join_next());
        let failures = ended.map(|outcome| outcome.unwrap().failure.expect("a call to the sick stamp fails"));
        let failures = Counts::from_iter(failures);
        let (effect, count, least) = match self {
            Self::Hang => {
                ("refusals by the gateway", failures.sum(|failure| failure.contains("429")) as usize, 1)
            }
            Self::Throttle => ("throttled reads", world.answers("hub.twin.get", 429), started / 2),
            Self::Missing => {
                ("DPS reads that found nothing", world.answers("dps.registration.get", 404), started / 10)
            }
        };
        eprintln!(
            "{}: {started} calls to the sick stamp, {count} {effect}, failures {failures:?}",
            self.title()
        );
        assert!(count >= least, "{}: too little trouble: {count} {effect}, expected {least}", self.title());
    }

    /// An app that uses `Follow` calls the hubs itself, so Berth learns only of its missing devices.
    async fn call(self, world: Arc<StampWorld>, number: usize) -> Outcome {
        let hub = SICK[number % 2];
        let nth = number / 2;
        let (side, device) = match self {
            Self::Hang => (0, device(hub, nth % PRESENT)),
            Self::Throttle => (0, device(SICK[0], number % PRESENT)),
            Self::Missing => (nth % 2, device(hub, PRESENT + nth)),
        };
        world.sides[side].call(device, TWIN_READ).await
    }
}
