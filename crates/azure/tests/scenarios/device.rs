//! Scenario steps for the DPS device API.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_azure::id::DeviceId;
use berth_azure::{AzureError, IfMatch, Missing, Query, dps, hub};
use serde_json::json;

use super::{
    ENROLLMENT, RequestCounter, ScenarioClients, StepResult, collect_pages, device, ensure, expect_error,
    expect_ok, group, numbered_id, registration,
};

pub async fn device_registers_and_is_found(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    let before = expect_ok("get the enrollment", clients.dps.enrollment(&id).await)?;
    let (assigned_hub, substatus) = clients.register(&id).await?;
    ensure(assigned_hub == *clients.hub_a.host(), "hub a", &assigned_hub)?;
    ensure(substatus == Some(dps::Substatus::Initial), "an initial assignment", &substatus)?;
    let state = expect_ok("get the registration", clients.dps.registration(&id).await)?;
    ensure(state.status == dps::RegistrationStatus::Assigned, "assigned", &state)?;
    // The enrollment's device ID differs from its registration ID.
    let device_id = before.device_id.ok_or("expected a device ID in the enrollment, got none")?;
    ensure(state.device_id.as_ref() == Some(&device_id), "the device ID of the enrollment", &state)?;
    let identity = expect_ok("get the identity at hub a", clients.hub_a.identity(&device_id).await)?;
    ensure(identity.is_enabled(), "an enabled identity", &identity)?;
    let lookup = expect_ok("look up", clients.device(&id).await?.status(None).await)?;
    ensure(lookup.state.assigned_hub == state.assigned_hub, "the same hub from the status lookup", &lookup)?;
    let (assigned_hub, _) = clients.register(&id).await?;
    ensure(assigned_hub == *clients.hub_a.host(), "hub a again", &assigned_hub)
}

pub async fn device_moves_when_it_registers_again(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    let device_id = device("scn-Pump+1");
    let tags = hub::TwinChange { tags: Some(json!({"came": "along"})), desired: None };
    expect_ok("tag the twin", clients.hub_a.patch_twin(&device_id, &tags, &IfMatch::Any).await)?;
    let target = clients.hub_b.host().clone();
    clients
        .update_enrollment(&id, |enrollment| {
            enrollment.iot_hubs = Some(vec![target]);
            enrollment.reprovision_policy = Some(dps::ReprovisionPolicy::migrate());
        })
        .await?;
    let state = expect_ok("get the registration before", clients.dps.registration(&id).await)?;
    ensure(
        state.assigned_hub.as_ref() == Some(clients.hub_a.host()),
        "the old hub until it registers again",
        &state,
    )?;
    let (assigned_hub, substatus) = clients.register(&id).await?;
    ensure(assigned_hub == *clients.hub_b.host(), "hub b", &assigned_hub)?;
    ensure(substatus == Some(dps::Substatus::Migrated), "a migrated twin", &substatus)?;
    expect_error("get it from its old hub", clients.hub_a.identity(&device_id).await, |error| {
        error.is_missing(Missing::Device)
    })?;
    let twin = expect_ok("get its twin from its new hub", clients.hub_b.twin(&device_id).await)?;
    ensure(twin.tags.as_ref().is_some_and(|tags| tags["came"] == "along"), "its tags", &twin.tags)
}

pub async fn device_moves_by_policy(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    let device_id = device("scn-Pump+1");
    let (hub_a, hub_b) = (clients.hub_a.host().clone(), clients.hub_b.host().clone());
    let target = hub_a.clone();
    clients
        .update_enrollment(&id, |enrollment| {
            enrollment.iot_hubs = Some(vec![target]);
            enrollment.reprovision_policy = Some(dps::ReprovisionPolicy::reset());
            enrollment.initial_twin = serde_json::from_value(json!({"tags": {"fresh": true}})).ok();
        })
        .await?;
    let (assigned_hub, substatus) = clients.register(&id).await?;
    ensure(
        assigned_hub == hub_a && substatus == Some(dps::Substatus::Reset),
        "a reset at hub a",
        &(&assigned_hub, &substatus),
    )?;
    let twin = expect_ok("get its twin", clients.hub_a.twin(&device_id).await)?;
    ensure(twin.tags == Some(json!({"fresh": true})), "the initial twin", &twin.tags)?;
    clients
        .update_enrollment(&id, |enrollment| {
            enrollment.iot_hubs = Some(vec![hub_b]);
            enrollment.reprovision_policy = Some(dps::ReprovisionPolicy::never());
        })
        .await?;
    let (assigned_hub, _) = clients.register(&id).await?;
    ensure(assigned_hub == hub_a, "hub a, as it never moves", &assigned_hub)?;
    // Deleting the registration state does not delete the hub identity.
    expect_ok("delete the registration", clients.dps.delete_registration(&id, &IfMatch::Any).await)?;
    expect_ok("the identity stays", clients.hub_a.identity(&device_id).await)?;
    expect_error("the registration is gone", clients.dps.registration(&id).await, |e| {
        e.is_missing(Missing::Registration)
    })
}

pub async fn device_polls_while_assigning(clients: &ScenarioClients) -> StepResult {
    clients.controls.assign_slowly(true).await?;
    let id = numbered_id(1);
    let pending = expect_ok("begin", clients.device(&id).await?.begin(None).await)?;
    ensure(pending.status == dps::RegistrationStatus::Assigning, "assigning", &pending)?;
    ensure(pending.operation_id.is_some(), "an operation ID", &pending)?;
    let id = numbered_id(2);
    let count = Arc::new(RequestCounter::default());
    let device = clients.device(&id).await?.within(Duration::from_secs(120)).budget(count.clone());
    let operation = expect_ok("register slowly", device.register(None).await)?;
    ensure(operation.status == dps::RegistrationStatus::Assigned, "assigned in the end", &operation)?;
    ensure(count.0.load(Ordering::Relaxed) >= 2, "at least one poll", &count.0)?;
    clients.controls.assign_slowly(false).await
}

pub async fn group_device_uses_derived_key(clients: &ScenarioClients) -> StepResult {
    let attestation = expect_ok("get the group's keys", clients.dps.group_attestation(&group()).await)?;
    let keys = attestation.symmetric_key.ok_or("expected keys, got none")?;
    let key = keys.primary_key().ok_or("expected a key, got none")?.map_err(|error| error.to_string())?;
    let id = registration("scn-member-1");
    let member = clients.device_with_key(&id, key.derive(&id))?;
    let operation = expect_ok("register a member", member.register(None).await)?;
    let result = operation.registration_state.ok_or("expected a registration state, got none")?;
    ensure(result.state.assigned_hub.as_ref() == Some(clients.hub_b.host()), "the group's hub", &result)?;
    ensure(
        result.state.device_id == Some(DeviceId::from(&id)),
        "a device ID equal to the registration ID",
        &result,
    )?;
    let pages = collect_pages(clients.dps.registrations(&group(), Query::all())).await?;
    let matches =
        pages.iter().flat_map(|page| &page.items).filter(|s| s.registration_id.as_ref() == Some(&id)).count();
    ensure(matches == 1, "the member among the group's registrations", &pages)
}

pub async fn device_is_refused(clients: &ScenarioClients) -> StepResult {
    let (id, other) = (numbered_id(3), numbered_id(4));
    clients
        .update_enrollment(&id, |enrollment| {
            enrollment.provisioning_status = Some(dps::ProvisioningStatus::Disabled)
        })
        .await?;
    let device = clients.device(&id).await?;
    let operation = expect_ok("register a disabled device", device.register(None).await)?;
    ensure(operation.status == dps::RegistrationStatus::Disabled, "disabled", &operation)?;
    let keys = expect_ok("get a key", clients.dps.attestation(&id).await)?
        .symmetric_key
        .ok_or("expected keys, got none")?;
    let key = keys.primary_key().ok_or("expected a key, got none")?.map_err(|error| error.to_string())?;
    let imposter = clients.device_with_key(&other, key.clone())?;
    expect_error("register with another device's key", imposter.register(None).await, |error| {
        matches!(error, AzureError::Unauthorized { .. })
    })?;
    let unenrolled = clients.device_with_key(&registration("scn-stranger"), key)?;
    expect_error("register without an enrollment", unenrolled.register(None).await, |error| {
        matches!(error, AzureError::NotFound { .. } | AzureError::Unauthorized { .. })
    })
}
