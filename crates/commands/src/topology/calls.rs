//! A common interface to the RPCs for stamps, hubs, scopes and routes.

use berth_client::{Client, Error, v1};
use berth_json::topology;
use prost_types::FieldMask;
use serde::Serialize;

use super::flags::{ObjectInput, StampFilterArgs};
use super::hub::mark_outages;
use crate::device::WriteArgs;

const PAGE_SIZE: u32 = 1_000;

/// A page of objects and the next page token, which is empty after the last page.
pub type PageResult<K> = Result<(Vec<<K as ObjectApi>::Document>, String), Error>;
pub type GetResult<K> = Result<Option<<K as ObjectApi>::Document>, Error>;
/// The header and the object. A deletion returns no object.
pub type WriteResponse<K> = (Option<v1::ResponseHeader>, Option<<K as ObjectApi>::Document>);
pub type WriteResult<K> = Result<WriteResponse<K>, Error>;

/// The RPCs for one kind of object. The messages of all kinds have the same fields, but different types.
///
/// A write fails unless the object was last changed at `revision`. 0 disables the check.
#[allow(async_fn_in_trait, reason = "no caller needs a Send bound")]
pub trait ObjectApi: Sized {
    type Document: Serialize + 'static;

    /// The object's name or key.
    fn name(&self) -> &str;

    async fn list_page(client: &Client, list: &StampFilterArgs, page_token: String) -> PageResult<Self>;
    async fn get(client: &Client, name: String, consistency: v1::Consistency) -> GetResult<Self>;
    async fn create(client: &Client, input: &ObjectInput<Self>) -> WriteResult<Self>;
    async fn update(
        client: &Client,
        object: Self,
        mask: FieldMask,
        revision: u64,
        write: &WriteArgs,
    ) -> WriteResult<Self>;
    async fn delete(client: &Client, name: String, revision: u64, write: &WriteArgs) -> WriteResult<Self>;
}

/// Builds a write request from the shared flags and the given fields.
macro_rules! write_request {
    ($request:ident, $write:ident, $($field:ident: $value:expr),+) => {
        v1::$request {
            request_id: $write.request_id.clone(),
            reason: $write.reason.clone(),
            validate_only: $write.dry_run,
            $($field: $value),+
        }
    };
}

/// Implements [`ObjectApi`]. Each entry names the type, its field in messages, its key field, and its RPCs
/// with their request types. The list RPC also names its filter field, in braces, and its result field.
/// `with` names another response field that belongs in the document, and `then` a function that completes a page.
/// The create RPC names, in braces, the field that turns off a flag whose default is true.
macro_rules! calls {
    ($(
        $object:ident in $field:ident by $key:ident $(with $extra:ident)?:
        $get:ident($get_request:ident),
        $list:ident($list_request:ident $({ $filter:ident })?) -> $objects:ident $(then $complete:ident)?,
        $create:ident($create_request:ident $({ $disable:ident: !$flag:ident })?),
        $update:ident($update_request:ident),
        $delete:ident($delete_request:ident);
    )+) => {$(
        impl ObjectApi for v1::$object {
            type Document = topology::$object;

            fn name(&self) -> &str {
                &self.$key
            }

            async fn list_page(client: &Client, list: &StampFilterArgs, page_token: String) -> PageResult<Self> {
                let request = v1::$list_request {
                    page_size: PAGE_SIZE,
                    page_token,
                    consistency: Some(list.read.consistency.clone()),
                    $($filter: list.$filter.clone().unwrap_or_default(),)?
                };
                let page = client.$list(request).await?;
                let objects = page.$objects.iter().map(|object| topology::$object::new(object $(, &page.$extra)?));
                let objects = objects.collect();
                $(let objects = $complete(client, objects).await;)?
                Ok((objects, page.next_page_token))
            }

            async fn get(client: &Client, name: String, consistency: v1::Consistency) -> GetResult<Self> {
                let request = v1::$get_request { $key: name, consistency: Some(consistency) };
                let response = client.$get(request).await?;
                Ok(response.$field.map(|object| topology::$object::new(&object $(, &response.$extra)?)))
            }

            async fn create(client: &Client, input: &ObjectInput<Self>) -> WriteResult<Self> {
                let write = &input.write;
                let request = write_request!(
                    $create_request, write,
                    $field: Some(input.object.clone())
                    $(, $disable: input.paths.contains(&stringify!($flag)) && !input.object.$flag)?
                );
                let response = client.$create(request).await?;
                Ok((response.header, response.$field.map(|object| topology::$object::new(&object $(, &response.$extra)?))))
            }

            async fn update(
                client: &Client, object: Self, mask: FieldMask, revision: u64, write: &WriteArgs,
            ) -> WriteResult<Self> {
                let request = write_request!(
                    $update_request, write,
                    $field: Some(object), update_mask: Some(mask), expected_revision: revision
                );
                let response = client.$update(request).await?;
                Ok((response.header, response.$field.map(|object| topology::$object::new(&object $(, &response.$extra)?))))
            }

            async fn delete(client: &Client, name: String, revision: u64, write: &WriteArgs) -> WriteResult<Self> {
                let request = write_request!($delete_request, write, $key: name, expected_revision: revision);
                Ok((client.$delete(request).await?.header, None))
            }
        }
    )+};
}

calls! {
    Stamp in stamp by name: get_stamp(GetStampRequest), list_stamps(ListStampsRequest) -> stamps,
        create_stamp(CreateStampRequest), update_stamp(UpdateStampRequest), delete_stamp(DeleteStampRequest);
    Hub in hub by name with routing: get_hub(GetHubRequest), list_hubs(ListHubsRequest { stamp }) -> hubs then mark_outages,
        create_hub(CreateHubRequest), update_hub(UpdateHubRequest), delete_hub(DeleteHubRequest);
    Scope in scope by name: get_scope(GetScopeRequest), list_scopes(ListScopesRequest) -> scopes,
        create_scope(CreateScopeRequest { disable_read_through: !read_through }),
        update_scope(UpdateScopeRequest), delete_scope(DeleteScopeRequest);
    Route in route by key: get_route(GetRouteRequest), list_routes(ListRoutesRequest { stamp }) -> routes,
        create_route(CreateRouteRequest), update_route(UpdateRouteRequest), delete_route(DeleteRouteRequest);
}
