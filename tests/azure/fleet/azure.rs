//! The ways in which the Azure of a case is unhelpful.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::IndividualEnrollment;
use berth_emulator::{Clock as _, Command, Config};

use super::case::Trait;
use super::world::{Device, Fleet, attestation};
use super::writes::SHY;
use crate::bed::{DPS, HUBS, SECOND_DPS};

pub fn configure(config: &mut Config, traits: &[Trait]) {
    if traits.contains(&Trait::SmallPages) {
        config.switches.query_page_max = 2;
    }
    if traits.contains(&Trait::CallsEarly) {
        config.dps.iter_mut().for_each(|dps| dps.assigning_ms = 1_000);
    }
    config.switches.late_presence = traits.contains(&Trait::LateHubs);
    config.switches.https_devices.extend(traits.contains(&Trait::UsesHttps).then(|| SHY.to_owned()));
    config.switches.hub_outage_code =
        match (traits.contains(&Trait::FailsOver), traits.contains(&Trait::Vanishes)) {
            (false, false) => 503_001,
            (true, false) => 404_012,
            (false, true) => 401_001,
            (true, true) => 403_001,
        };
}

impl Fleet {
    fn lag_ms(&self) -> u64 {
        1_000 * u64::from(self.has(Trait::Lags)) + 3_000 * u64::from(self.has(Trait::LagsLonger))
    }

    pub async fn start_lag(&self) {
        for host in [DPS, SECOND_DPS] {
            self.bed.run(Command::Lie { service: host.to_owned(), ms: self.lag_ms() }).await;
        }
    }

    /// Lets the reads of DPS and the queries of hubs catch up with the changes so far.
    pub fn pass_lags(&self) {
        self.bed.clock.advance(Duration::from_millis(self.lag_ms()));
        self.bed.pass_query_lag();
    }

    /// Ends all failures. DPS still lags.
    pub async fn clear_faults(&mut self) {
        self.may_dps_fail = false;
        self.bed.run(Command::ClearFaults).await;
        self.start_lag().await;
    }

    /// Registers the first device through the second scope, as a factory's test does.
    pub async fn run_factory_test(&mut self) {
        let new = self.devices[0];
        let mut enrollment = IndividualEnrollment::new(new.id.parse().unwrap(), attestation());
        enrollment.iot_hubs = Some(vec![HUBS[2].parse().unwrap()]);
        self.bed.second_dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
        self.devices[0] = Device { is_in_second_scope: true, is_in_group: false, ..new };
        assert!(self.register(0).await);
        self.bed.run(Command::Disconnect { hub: HUBS[2].to_owned(), device: new.id.to_owned() }).await;
        self.devices[0] = new;
        self.pass(120).await;
    }
}
