//! Measures a call to a device of the app's own region, when three regions share one cluster.

mod app;
mod world;

use std::time::{Duration, Instant};

use berth_lab::bench::round::median;
use tokio::time::sleep;

use self::app::{App, FirstStep, Route};
use self::world::{REGIONS, RegionWorld};
use crate::load;

const CALLS_PER_ROUND: usize = 15;
/// An app's calls do not arrive in a tight loop, which would keep the cores awake.
const PAUSE: Duration = Duration::from_millis(10);

pub async fn run(binary: &str, rounds: u32) {
    let world = RegionWorld::start(binary).await;
    for (region, name) in REGIONS.into_iter().enumerate() {
        world.place_clients(region);
        let mut apps = vec![("cache".to_owned(), App::with_cache(&world, region))];
        for first_step in [FirstStep::Default, FirstStep::Bounded, FirstStep::Local] {
            for route in [Route::Follow, Route::Agent, Route::Gateway] {
                let app = App::start(&world, region, route, first_step).await;
                apps.push((format!("{route:?}, {first_step:?}").to_lowercase(), app));
            }
        }
        // The agents and gateways discover the other nodes meanwhile.
        load::run_rounds(apps.len(), 1, async |index| measure(&apps[index].1).await).await;
        let results = load::run_rounds(apps.len(), rounds, async |index| measure(&apps[index].1).await).await;
        world.assert_leader_in_a().await;

        println!("region {name}: a twin read in ms");
        println!("  {:<18} {:>8} {:>8} {:>8}", "", "median", "added", "slowest");
        let through_cache = median(results[0].as_flattened());
        for ((name, _), rounds) in apps.iter().zip(&results) {
            let times = rounds.as_flattened();
            let middle = median(times);
            let slowest = times.iter().copied().fold(0.0, f64::max);
            println!("  {name:<18} {middle:>8.2} {:>8.2} {slowest:>8.2}", middle - through_cache);
        }
    }
}

/// Returns the milliseconds of each call in one round.
async fn measure(app: &App) -> [f64; CALLS_PER_ROUND] {
    let mut times = [0.0; CALLS_PER_ROUND];
    for time in &mut times {
        sleep(PAUSE).await;
        let device = app.choose_device();
        let started = Instant::now();
        app.read_twin(device).await;
        *time = started.elapsed().as_secs_f64() * 1e3;
    }
    times
}
