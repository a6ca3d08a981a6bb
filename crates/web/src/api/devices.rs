//! Reads, lists, assigns and removes devices.

use std::collections::BTreeMap;

use berth_json::device::{Assigned, Device, Mapping, Removed};
use berth_json::format::each;
use berth_json::names::Name;
use berth_proto::v1;
use v1::get_request::Device as DeviceRef;

use super::call::{Call, Consistency, Empty, IF_MATCH, IF_NONE_MATCH, Write, inputs};
use super::lookups::registration;
use super::reply::{Json, Page, Versioned};
use super::{Route, delete, get, put};
use crate::problem::Problem;
use crate::rpc::path;

pub(super) fn routes() -> Vec<Route> {
    let device = "/v1/devices/{device_id}";
    vec![
        Route::new(get("/v1/devices"), "listDevices", "List devices at one revision", list),
        Route::new(get(device), "getDevice", "Get a device's mapping in any status", read),
        Route::new(
            put(device, path::<v1::AssignRequest>()),
            "assignDevice",
            "Create or change a device",
            assign,
        )
        .obeys(&[IF_MATCH, IF_NONE_MATCH]),
        Route::new(
            delete(device, path::<v1::RemoveRequest>()),
            "removeDevice",
            "Remove a device from the directory",
            remove,
        )
        .obeys(&[IF_MATCH]),
    ]
}

inputs! {
    #[derive(Default)]
    #[serde(default)]
    struct ListQuery {
        hub: String,
        stamp: String,
        scope: String,
        /// Matches any of these statuses.
        status: Vec<Name<v1::MappingStatus>>,
        /// Matches all of these labels, each written as `key:value` or `key=value`.
        label: Vec<String>,
        /// 1 to 10,000; 0 means 1,000.
        page_size: u32,
        /// Valid for 10 minutes, on the node that returned it.
        page_token: String,
        consistency: Consistency,
    }

    #[derive(Default)]
    #[serde(default)]
    struct GetQuery {
        consistency: Consistency,
        /// Treats the ID as a registration ID.
        registration_id: bool,
        /// The scope of the registration ID.
        scope: String,
    }

    /// An omitted field keeps its value.
    struct Assignment {
        hub: Option<String>,
        status: Option<Name<v1::MappingStatus>>,
        /// Replaces all labels.
        labels: Option<BTreeMap<String, String>>,
        scope: Option<String>,
        registration_id: Option<String>,
    }
}

async fn list(call: Call, query: ListQuery, _: Empty) -> Result<Page<Vec<Mapping>>, Problem> {
    let ListQuery { mut hub, stamp, scope, status, label, page_size, page_token, consistency } = query;
    call.rpc.expand_hub(&mut hub).await?;
    let labels = crate::input::labels("label", label.iter().map(String::as_str))?;
    let statuses = each(&status, |status| status.number());
    let filter = Some(v1::DeviceFilter { hub, stamp, statuses, labels, scope });
    let page =
        call.rpc.call(v1::ListRequest { page_size, page_token, filter, consistency: consistency.0 }).await?;
    Ok(Page(each(&page.devices, Mapping::new), page.next_page_token))
}

async fn read(call: Call, query: GetQuery, _: Empty) -> Result<Versioned<Device>, Problem> {
    let device = registration(&call.id, query.registration_id, query.scope)?
        .map_or(DeviceRef::DeviceId(call.id), DeviceRef::Registration);
    let response =
        call.rpc.call(v1::GetRequest { device: Some(device), consistency: query.consistency.0 }).await?;
    let mapping = response.mapping.ok_or_else(Problem::incomplete)?;
    Ok(Versioned(Device::new(&mapping, &response.header), Some(mapping.epoch)))
}

async fn assign(call: Call, write: Write, body: Assignment) -> Result<Versioned<Assigned>, Problem> {
    let mut hub = body.hub.unwrap_or_default();
    call.rpc.expand_hub(&mut hub).await?;
    let assignment = v1::DeviceAssignment {
        device_id: call.id.clone(),
        hub,
        status: body.status.map_or(0, Name::number),
        labels: body.labels.map(|labels| v1::LabelSet { labels }),
        scope: body.scope.unwrap_or_default(),
        registration_id: body.registration_id.unwrap_or_default(),
        precondition: call.precondition()?,
    };
    let request = v1::AssignRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        assignment: Some(assignment),
    };
    let response = call.rpc.call(request).await?;
    Ok(Versioned(
        Assigned::new(&call.id, write.dry_run, &response),
        (!write.dry_run).then_some(response.epoch),
    ))
}

async fn remove(call: Call, write: Write, _: Empty) -> Result<Json<Removed>, Problem> {
    let request = v1::RemoveRequest {
        request_id: call.request_id(),
        reason: write.reason,
        validate_only: write.dry_run,
        device_id: call.id.clone(),
        precondition: call.precondition()?,
    };
    Ok(Json(Removed::new(&call.id, write.dry_run, &call.rpc.call(request).await?)))
}
