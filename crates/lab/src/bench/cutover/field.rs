//! Populations of several sizes in one directory, each with two hubs of its own that it goes to and fro between.

use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::import::{Acks, ImportArgs, perform};
use berth_commands::options::Common;
use berth_commands::screen::Screen;

use super::super::prepare::device_id;

/// The stamps that populations go between.
const STAMPS: [&str; 2] = ["bench-a", "bench-b"];

/// Devices that are moved together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Population {
    /// Their numbers; see [`device_id`].
    pub(super) numbers: Range<u64>,
    /// The hub that they are on, and the one that they go to.
    pub(super) hubs: [String; 2],
}

impl Population {
    pub(super) fn devices(&self) -> u64 {
        self.numbers.end - self.numbers.start
    }

    /// The same, once they have moved.
    pub(super) fn moved(&self) -> Self {
        let [from, to] = &self.hubs;
        Self { numbers: self.numbers.clone(), hubs: [to.clone(), from.clone()] }
    }
}

/// Populations of these sizes. The largest has the first numbers, so that lookups of so many devices are lookups of it.
pub(super) fn populations(sizes: &[u64]) -> Vec<Population> {
    let mut numbered: Vec<usize> = (0..sizes.len()).collect();
    numbered.sort_by_key(|at| std::cmp::Reverse(sizes.get(*at).copied()));
    let mut populations: Vec<(usize, Population)> = Vec::with_capacity(sizes.len());
    let mut first = 0;
    for at in numbered {
        let last = first + sizes.get(at).copied().unwrap_or(0);
        let hubs = ["a", "b"].map(|side| format!("bench-{}{side}.azure-devices.net", at + 1));
        populations.push((at, Population { numbers: first..last, hubs }));
        first = last;
    }
    populations.sort_by_key(|(at, _)| *at);
    populations.into_iter().map(|(_, population)| population).collect()
}

/// Makes hubs and devices; lines a second that were imported.
pub(super) async fn prepare(
    common: &Common,
    populations: &[Population],
    folder: &Path,
    cluster: &Client,
    screen: &mut Screen,
) -> Result<u64, Failure> {
    let stamp = |name: &str| v1::DesiredStamp { name: name.to_owned(), ..Default::default() };
    let hubs = populations.iter().flat_map(|population| population.hubs.iter().zip(STAMPS));
    let hub = |(name, stamp): (&String, &str)| v1::DesiredHub {
        name: name.clone(),
        stamp: Some(stamp.to_owned()),
        ..Default::default()
    };
    let desired = v1::DesiredTopology {
        stamps: STAMPS.map(stamp).into(),
        hubs: hubs.map(hub).collect(),
        ..Default::default()
    };
    let request =
        v1::ApplyRequest { reason: "bench".to_owned(), desired: Some(desired), ..Default::default() };
    cluster.apply(request).await?;

    let file = folder.join("devices.csv");
    write_file(&file, populations)?;
    let summary = perform(common, &ImportArgs::of_csv(file), &Acks::default(), screen).await?;
    let all: u64 = populations.iter().map(Population::devices).sum();
    if summary["created"].as_u64() != Some(all) {
        return Err(Failure::refused(format!("{} of {all} devices were created", summary["created"])));
    }
    Ok(summary["lines_per_second"].as_u64().unwrap_or(0))
}

fn write_file(file: &Path, populations: &[Population]) -> Result<(), Failure> {
    let mut text = "device_id,hub\n".to_owned();
    for population in populations {
        let [hub, _] = &population.hubs;
        for no in population.numbers.clone() {
            // Writing to a text does not fail.
            let _ = writeln!(text, "{},{hub}", device_id(no));
        }
    }
    std::fs::write(file, text).map_err(|e| Failure::file("write", file, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_population_has_the_first_numbers() {
        let numbers: Vec<_> = populations(&[5, 100, 20]).into_iter().map(|p| p.numbers).collect();
        assert_eq!(numbers, [120..125, 0..100, 100..120]);
        let of_two = populations(&[7, 7]);
        assert_eq!((of_two[0].numbers.clone(), of_two[1].numbers.clone()), (0..7, 7..14));
        assert_ne!(of_two[0].hubs, of_two[1].hubs);
        assert_eq!(of_two[0].moved().moved(), of_two[0]);
    }
}
