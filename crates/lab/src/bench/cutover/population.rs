//! The populations that the benchmark moves. Each has its own pair of hubs.

use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::import::{AckIntervals, ImportArgs, import_file};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;

use crate::bench::prepare::device_id;

const STAMPS: [&str; 2] = ["bench-a", "bench-b"];

/// Devices that migrate together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Population {
    /// Arguments to [`device_id`].
    pub(super) numbers: Range<u64>,
    /// Source and target hub.
    pub(super) hubs: [String; 2],
}

impl Population {
    pub(super) fn devices(&self) -> u64 {
        self.numbers.end - self.numbers.start
    }

    /// Returns the population with source and target swapped.
    pub(super) fn reversed(&self) -> Self {
        let [from, to] = &self.hubs;
        Self { numbers: self.numbers.clone(), hubs: [to.clone(), from.clone()] }
    }
}

/// Creates one population per size. The largest starts at device 0, because the lookup load draws from
/// `0..n`.
pub(super) fn from_sizes(sizes: &[u64]) -> Vec<Population> {
    let mut largest_first: Vec<usize> = (0..sizes.len()).collect();
    largest_first.sort_by_key(|index| std::cmp::Reverse(sizes.get(*index).copied()));
    let mut populations: Vec<(usize, Population)> = Vec::with_capacity(sizes.len());
    let mut first = 0;
    for index in largest_first {
        let last = first + sizes.get(index).copied().unwrap_or(0);
        let hubs = ["a", "b"].map(|side| format!("bench-{}{side}.azure-devices.net", index + 1));
        populations.push((index, Population { numbers: first..last, hubs }));
        first = last;
    }
    populations.sort_by_key(|(index, _)| *index);
    populations.into_iter().map(|(_, population)| population).collect()
}

/// Creates the hubs and imports the devices. Returns the import rate in lines per second.
pub(super) async fn prepare(
    common: &GlobalArgs,
    populations: &[Population],
    dir: &Path,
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

    let file = dir.join("devices.csv");
    write_file(&file, populations)?;
    let summary = import_file(common, &ImportArgs::from_csv(file), &AckIntervals::default(), screen).await?;
    let total: u64 = populations.iter().map(Population::devices).sum();
    if summary.created != total {
        return Err(Failure::refused(format!("{} of {total} devices were created", summary.created)));
    }
    Ok(summary.lines_per_second)
}

fn write_file(file: &Path, populations: &[Population]) -> Result<(), Failure> {
    let mut text = "device_id,hub\n".to_owned();
    for population in populations {
        let [hub, _] = &population.hubs;
        for number in population.numbers.clone() {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "{},{hub}", device_id(number));
        }
    }
    std::fs::write(file, text).map_err(|e| Failure::file("write", file, &e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn largest_population_starts_at_zero() {
        let numbers: Vec<_> = from_sizes(&[5, 100, 20]).into_iter().map(|p| p.numbers).collect();
        assert_eq!(numbers, [120..125, 0..100, 100..120]);
        let equal = from_sizes(&[7, 7]);
        assert_eq!((equal[0].numbers.clone(), equal[1].numbers.clone()), (0..7, 7..14));
        assert_ne!(equal[0].hubs, equal[1].hubs);
        assert_eq!(equal[0].reversed().reversed(), equal[0]);
    }
}
