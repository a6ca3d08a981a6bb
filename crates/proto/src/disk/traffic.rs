//! The stored form of a migration's Traffic Manager steps, states and updates.

use berth_core::migration::{
    EndpointKind, EndpointSetting, TrafficBaseline, TrafficEvent, TrafficProfile, TrafficStage, TrafficState,
    TrafficStep, TrafficUpdate,
};
use berth_core::{ArmName, Timestamp};

use super::object::decode_enum;
use super::{CodecError, or_invalid};
use crate::internal::disk_traffic_note::Event;
use crate::internal::{
    DiskEndpointSetting, DiskTrafficBefore, DiskTrafficNote, DiskTrafficProfile, DiskTrafficState,
    DiskTrafficStep,
};

/// Converts steps. To save space, a step omits its profile if the previous step has the same one.
pub(super) fn disk_steps(steps: &[TrafficStep]) -> Vec<DiskTrafficStep> {
    let mut previous = None;
    let step = |step: &TrafficStep| {
        let is_new = previous.as_ref() != Some(&step.profile);
        previous = Some(step.profile.clone());
        DiskTrafficStep {
            profile: is_new.then(|| DiskTrafficProfile {
                subscription: step.profile.subscription.to_string(),
                resource_group: step.profile.resource_group.to_string(),
                profile: step.profile.profile.to_string(),
            }),
            kind: u32::from(step.kind as u8),
            endpoint: step.endpoint.to_string(),
            change: Some(disk_setting(&step.change)),
        }
    };
    steps.iter().map(step).collect()
}

pub(super) fn core_steps(
    type_name: &'static str,
    disk: Vec<DiskTrafficStep>,
) -> Result<Vec<TrafficStep>, CodecError> {
    let mut steps: Vec<TrafficStep> = Vec::with_capacity(disk.len());
    for step in disk {
        let name = |text: &str| or_invalid(type_name, ArmName::parse(text));
        let profile = match step.profile {
            Some(stored) => TrafficProfile {
                subscription: name(&stored.subscription)?,
                resource_group: name(&stored.resource_group)?,
                profile: name(&stored.profile)?,
            },
            None => match steps.last() {
                Some(previous) => previous.profile.clone(),
                None => return Err(CodecError::Unknown { type_name, found: 0 }),
            },
        };
        steps.push(TrafficStep {
            profile,
            kind: decode_enum(type_name, step.kind, EndpointKind::from_byte)?,
            endpoint: name(&step.endpoint)?,
            change: core_setting(type_name, step.change.unwrap_or_default())?,
        });
    }
    Ok(steps)
}

fn disk_setting(setting: &EndpointSetting) -> DiskEndpointSetting {
    DiskEndpointSetting { weight: setting.weight.map(u32::from), is_enabled: setting.is_enabled }
}

fn core_setting(type_name: &'static str, disk: DiskEndpointSetting) -> Result<EndpointSetting, CodecError> {
    let weight = disk.weight.map(|weight| or_invalid(type_name, u16::try_from(weight))).transpose()?;
    Ok(EndpointSetting { weight, is_enabled: disk.is_enabled })
}

fn disk_baseline(before: &TrafficBaseline) -> DiskTrafficBefore {
    DiskTrafficBefore { setting: Some(disk_setting(&before.setting)), ttl_seconds: before.ttl_seconds }
}

fn core_baseline(type_name: &'static str, disk: DiskTrafficBefore) -> Result<TrafficBaseline, CodecError> {
    let setting = core_setting(type_name, disk.setting.unwrap_or_default())?;
    Ok(TrafficBaseline { setting, ttl_seconds: disk.ttl_seconds })
}

pub(super) fn disk_state(state: &TrafficState) -> DiskTrafficState {
    DiskTrafficState {
        stage: u32::from(state.stage as u8),
        before: state.before.as_ref().map(disk_baseline),
        at_ms: state.at.0,
        trouble: state.error.clone(),
    }
}

pub(super) fn core_state(
    type_name: &'static str,
    disk: DiskTrafficState,
) -> Result<TrafficState, CodecError> {
    Ok(TrafficState {
        stage: decode_enum(type_name, disk.stage, TrafficStage::from_byte)?,
        before: disk.before.map(|before| core_baseline(type_name, before)).transpose()?,
        at: Timestamp(disk.at_ms),
        error: disk.trouble,
    })
}

pub(super) fn disk_traffic_update(update: &TrafficUpdate) -> DiskTrafficNote {
    let event = match &update.event {
        TrafficEvent::Intended(before) => Event::Intended(disk_baseline(before)),
        TrafficEvent::Done => Event::Done(true),
        TrafficEvent::Returning => Event::Returning(true),
        TrafficEvent::Returned => Event::Returned(true),
        TrafficEvent::LeftAlone(reason) => Event::LeftAlone(reason.clone()),
        TrafficEvent::Failed(error) => Event::Failed(error.clone()),
    };
    DiskTrafficNote { step: update.step.into(), event: Some(event) }
}

pub(super) fn core_traffic_update(
    type_name: &'static str,
    disk: DiskTrafficNote,
) -> Result<TrafficUpdate, CodecError> {
    let event = match disk.event.ok_or(CodecError::Unknown { type_name, found: 0 })? {
        Event::Intended(before) => TrafficEvent::Intended(core_baseline(type_name, before)?),
        Event::Done(_) => TrafficEvent::Done,
        Event::Returning(_) => TrafficEvent::Returning,
        Event::Returned(_) => TrafficEvent::Returned,
        Event::LeftAlone(reason) => TrafficEvent::LeftAlone(reason),
        Event::Failed(error) => TrafficEvent::Failed(error),
    };
    Ok(TrafficUpdate { step: or_invalid(type_name, u8::try_from(disk.step))?, event })
}
