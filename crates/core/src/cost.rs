//! Divides the monthly cost of stamps among groups of devices.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::Cost;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CostGroup<'a> {
    /// A stamp, hub or label value.
    Named(&'a str),
    /// Devices without the label.
    Unlabeled,
    /// Stamps without devices.
    Idle,
}

/// Amounts in millionths of the currency unit. They are wide enough for any sum of 64-bit costs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct CostShare {
    pub devices: u64,
    pub fixed: u128,
    pub variable: u128,
}

#[derive(Debug, Default)]
pub struct CostReport<'a> {
    /// Shares by currency and group.
    pub rows: BTreeMap<(&'a str, CostGroup<'a>), CostShare>,
    /// Sums by currency.
    pub totals: BTreeMap<&'a str, CostShare>,
}

impl<'a> CostReport<'a> {
    /// Adds a stamp with these device counts. If it has no devices, `idle` bears the fixed cost.
    pub fn add_stamp(&mut self, cost: &'a Cost, counts: &BTreeMap<CostGroup<'a>, u64>, idle: CostGroup<'a>) {
        let weights: Vec<u64> = counts.values().copied().collect();
        for ((&group, &devices), fixed) in counts.iter().zip(apportion(cost.fixed_micros, &weights)) {
            let variable = u128::from(cost.per_device_micros) * u128::from(devices);
            self.add(&cost.currency, group, CostShare { devices, fixed, variable });
        }
        if cost.fixed_micros > 0 && weights.iter().all(|&devices| devices == 0) {
            self.add(
                &cost.currency,
                idle,
                CostShare { fixed: cost.fixed_micros.into(), ..CostShare::default() },
            );
        }
    }

    fn add(&mut self, currency: &'a str, group: CostGroup<'a>, share: CostShare) {
        for sum in [self.rows.entry((currency, group)).or_default(), self.totals.entry(currency).or_default()]
        {
            sum.devices += share.devices;
            sum.fixed += share.fixed;
            sum.variable += share.variable;
        }
    }
}

/// Splits `amount` by the largest remainder method. The parts add up to `amount`, unless all weights are zero.
fn apportion(amount: u64, weights: &[u64]) -> Vec<u128> {
    let (amount, total) = (u128::from(amount), weights.iter().copied().map(u128::from).sum::<u128>());
    if total == 0 {
        return vec![0; weights.len()];
    }
    let products = || weights.iter().map(|&weight| amount * u128::from(weight));
    let mut parts: Vec<u128> = products().map(|product| product / total).collect();
    let missing = amount - parts.iter().sum::<u128>();
    let mut by_remainder: Vec<_> = parts.iter_mut().zip(products()).collect();
    by_remainder.sort_by_key(|(_, product)| Reverse(product % total));
    for ((part, _), _) in by_remainder.into_iter().zip(0..missing) {
        *part += 1;
    }
    parts
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn parts_add_up_and_round_by_less_than_one(
            amount in prop_oneof![0..20_u64, any::<u64>()],
            mut weights in vec(prop_oneof![0..4_u64, 0..1_000_000_000_u64], 0..20),
        ) {
            weights.push(1);
            let (parts, total) = (apportion(amount, &weights), u128::from(weights.iter().sum::<u64>()));
            prop_assert_eq!(parts.iter().sum::<u128>(), u128::from(amount));
            for (part, weight) in parts.into_iter().zip(weights) {
                prop_assert!((part * total).abs_diff(u128::from(amount) * u128::from(weight)) < total);
            }
        }
    }
}
