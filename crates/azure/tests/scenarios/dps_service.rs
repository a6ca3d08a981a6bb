//! Scenario steps for the DPS service API.

use std::collections::BTreeSet;

use berth_azure::{AzureError, Conflicting, IfMatch, Missing, Query, dps};

use super::{
    ENROLLMENT, ITEM_COUNT, ScenarioClients, StepResult, collect_pages, device, ensure, etag, expect_error,
    expect_ok, group, is_stale, new_enrollment, numbered_id, registration,
};

pub async fn dps_generates_enrollment_keys(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    let mut new = new_enrollment(&id);
    new.iot_hubs = Some(vec![clients.hub_a.host().clone()]);
    let stored = expect_ok("create", clients.dps.put_enrollment(&new, &IfMatch::Absent).await)?;
    let keys = stored
        .attestation
        .symmetric_key
        .clone()
        .ok_or("expected keys in the response to a create, got none")?;
    ensure(matches!(keys.primary_key(), Some(Ok(_))), "a key of 16 to 64 bytes", &keys)?;
    ensure(stored.etag.is_some(), "an etag", &stored)?;
    ensure(stored.registration_state.is_none(), "no registration state in the response to a write", &stored)?;
    ensure(
        stored.created_date_time_utc.is_some()
            && stored.created_date_time_utc == stored.last_updated_date_time_utc,
        "created and last updated at the same time",
        &stored,
    )?;
    let fetched = expect_ok("get", clients.dps.enrollment(&id).await)?;
    ensure(fetched.attestation.symmetric_key.is_none(), "no keys in a read", &fetched)?;
    let status = fetched.registration_state.as_ref().map(|state| &state.status);
    ensure(
        status == Some(&dps::RegistrationStatus::Unassigned),
        "a registration state that is unassigned",
        &fetched,
    )?;
    let attestation = expect_ok("get the attestation", clients.dps.attestation(&id).await)?;
    ensure(attestation.symmetric_key == Some(keys), "the keys of the create", &"different values")?;
    // Registration IDs ignore case.
    let lower = expect_ok("get in lower case", clients.dps.enrollment(&registration(&id.to_lower())).await)?;
    ensure(lower.etag == fetched.etag, "the same enrollment in lower case", &lower)?;
    let unregistered = clients.dps.registration(&id).await;
    expect_error("the registration of a device that never registered", unregistered, |e| {
        e.is_missing(Missing::Registration)
    })
}

pub async fn dps_enforces_etags(clients: &ScenarioClients) -> StepResult {
    let id = registration(ENROLLMENT);
    let duplicate = clients.dps.put_enrollment(&new_enrollment(&id), &IfMatch::Absent).await;
    expect_error("create a duplicate", duplicate, |error| {
        matches!(error, AzureError::Conflict { conflicting: Conflicting::Enrollment, .. })
    })?;
    let mut enrollment = expect_ok("get", clients.dps.enrollment(&id).await)?;
    enrollment.attestation = expect_ok("get the attestation", clients.dps.attestation(&id).await)?;
    let old_etag = etag(enrollment.etag.as_ref())?;
    enrollment.device_id = Some(device("scn-Pump+1"));
    let stored = expect_ok("put with the etag", clients.dps.put_enrollment(&enrollment, &old_etag).await)?;
    ensure(stored.etag.is_some() && stored.etag != enrollment.etag, "another etag", &stored)?;
    ensure(
        stored.created_date_time_utc == enrollment.created_date_time_utc,
        "the same time of creation",
        &stored,
    )?;
    ensure(stored.attestation == enrollment.attestation, "the keys that were sent", &"different values")?;
    expect_error(
        "put with the old etag",
        clients.dps.put_enrollment(&enrollment, &old_etag).await,
        is_stale,
    )?;
    expect_error("delete with the old etag", clients.dps.delete_enrollment(&id, &old_etag).await, is_stale)?;
    expect_ok("put unconditionally", clients.dps.put_enrollment(&enrollment, &IfMatch::Any).await)?;
    let fetched = expect_ok("get", clients.dps.enrollment(&id).await)?;
    ensure(fetched.device_id == Some(device("scn-Pump+1")), "the device ID that was written", &fetched)?;
    // Azure rejects this write, but its exact error has not been recorded.
    let missing = clients.dps.put_enrollment(&new_enrollment(&registration("scn-none")), &IfMatch::Any).await;
    expect_error("replace a missing enrollment", missing, |error| {
        matches!(error, AzureError::NotFound { .. }) || is_stale(error)
    })
}

pub async fn dps_lists_enrollments_page_by_page(clients: &ScenarioClients) -> StepResult {
    for index in 0..ITEM_COUNT {
        expect_ok(
            "create a numbered enrollment",
            clients.dps.put_enrollment(&new_enrollment(&numbered_id(index)), &IfMatch::Absent).await,
        )?;
    }
    let pages = collect_pages(clients.dps.enrollments(Query::all().page_items(10))).await?;
    ensure(pages.iter().all(|page| page.items.len() <= 10), "pages of at most 10", &pages.len())?;
    ensure(pages.len() >= 3, "at least three pages", &pages.len())?;
    let items: Vec<_> = pages.into_iter().flat_map(|page| page.items).collect();
    let created: Vec<_> =
        items.iter().filter(|item| item.registration_id.to_lower().starts_with("scn-")).collect();
    let names: BTreeSet<String> = created.iter().map(|item| item.registration_id.to_lower()).collect();
    ensure(names.len() == ITEM_COUNT + 1 && created.len() == names.len(), "each enrollment once", &names)?;
    let is_stripped = created
        .iter()
        .all(|item| item.registration_state.is_none() && item.attestation.symmetric_key.is_none());
    ensure(is_stripped, "rows without keys and without registrations", &"different values")
}

pub async fn dps_changes_enrollments_in_bulk(clients: &ScenarioClients) -> StepResult {
    let (first, second) = (registration("scn-bulk-1"), registration("scn-bulk-2"));
    let create = [new_enrollment(&first), new_enrollment(&second), new_enrollment(&numbered_id(0))];
    let result =
        expect_ok("bulk create", clients.dps.bulk_enrollments(&dps::BulkMode::Create, &create).await)?;
    ensure(!result.is_successful && result.errors.len() == 1, "one failure among three", &result)?;
    let conflict = &result.errors[0];
    ensure(conflict.registration_id == Some(numbered_id(0)), "the one that exists to fail", &result)?;
    ensure(conflict.error_code == Some(409_201), "code 409201", &result)?;
    let mut update = Vec::new();
    for id in [&first, &second] {
        let mut enrollment = expect_ok("get before a bulk", clients.dps.enrollment(id).await)?;
        enrollment.attestation = expect_ok("get the attestation", clients.dps.attestation(id).await)?;
        enrollment.provisioning_status = Some(dps::ProvisioningStatus::Disabled);
        update.push(enrollment);
    }
    let mode = dps::BulkMode::UpdateIfMatchEtag;
    let result = expect_ok("bulk update", clients.dps.bulk_enrollments(&mode, &update).await)?;
    ensure(result.is_successful && result.errors.is_empty(), "no failure", &result)?;
    let fetched = expect_ok("get after a bulk", clients.dps.enrollment(&first).await)?;
    ensure(fetched.provisioning_status == Some(dps::ProvisioningStatus::Disabled), "disabled", &fetched)?;
    let result = expect_ok("bulk update with old etags", clients.dps.bulk_enrollments(&mode, &update).await)?;
    ensure(!result.is_successful && result.errors.len() == 2, "two failures", &result)?;
    let delete = [new_enrollment(&first), new_enrollment(&second)];
    let result =
        expect_ok("bulk delete", clients.dps.bulk_enrollments(&dps::BulkMode::Delete, &delete).await)?;
    ensure(result.is_successful, "no failure", &result)?;
    expect_error("get after bulk delete", clients.dps.enrollment(&first).await, |e| {
        e.is_missing(Missing::Enrollment)
    })
}

pub async fn dps_stores_groups(clients: &ScenarioClients) -> StepResult {
    let mut new = dps::EnrollmentGroup::new(group(), dps::Attestation::symmetric_made_by_dps());
    new.allocation_policy = Some(dps::AllocationPolicy::Static);
    new.iot_hubs = Some(vec![clients.hub_b.host().clone()]);
    let stored = expect_ok("create a group", clients.dps.put_group(&new, &IfMatch::Absent).await)?;
    ensure(stored.attestation.symmetric_key.is_some(), "keys in the response to a create", &stored)?;
    expect_error(
        "create a group that exists",
        clients.dps.put_group(&new, &IfMatch::Absent).await,
        |error| matches!(error, AzureError::Conflict { conflicting: Conflicting::EnrollmentGroup, .. }),
    )?;
    let mut fetched = expect_ok("get the group", clients.dps.group(&group()).await)?;
    ensure(fetched.attestation.symmetric_key.is_none(), "no keys in a read", &fetched)?;
    let attestation = expect_ok("get its attestation", clients.dps.group_attestation(&group()).await)?;
    ensure(attestation.symmetric_key.is_some(), "keys in the attestation", &attestation)?;
    let old_etag = etag(fetched.etag.as_ref())?;
    fetched.attestation = attestation;
    fetched.provisioning_status = Some(dps::ProvisioningStatus::Enabled);
    expect_ok("put the group with its etag", clients.dps.put_group(&fetched, &old_etag).await)?;
    expect_error(
        "put the group with its old etag",
        clients.dps.put_group(&fetched, &old_etag).await,
        is_stale,
    )?;
    let pages = collect_pages(clients.dps.groups(Query::all())).await?;
    let matches =
        pages.iter().flat_map(|page| &page.items).filter(|item| item.enrollment_group_id == group()).count();
    ensure(matches == 1, "the group once", &matches)?;
    let pages = collect_pages(clients.dps.registrations(&group(), Query::all())).await?;
    ensure(pages.iter().all(|page| page.items.is_empty()), "no registrations yet", &pages)
}

pub async fn dps_rejects_wrong_key(clients: &ScenarioClients) -> StepResult {
    let fetched = clients.dps_wrong_key.enrollment(&registration(ENROLLMENT)).await;
    expect_error("read with a wrong key", fetched, |error| matches!(error, AzureError::Unauthorized { .. }))
}
