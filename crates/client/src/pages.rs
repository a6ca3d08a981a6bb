//! Paginated lists. All pages come from one snapshot on one node.

use std::sync::Arc;

use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use berth_proto::v1::migration_service_client::MigrationServiceClient;

use crate::call::{CallError, CallKind, Client};
use crate::error::Error;
use crate::node::Node;

/// Maximum size of a page or export message. It fits 10,000 devices with all their labels.
pub(crate) const PAGE_BYTES_MAX: usize = 32 << 20;

macro_rules! pages {
    ($(#[$doc:meta])* $pages:ident: $service:ident.$call:ident($request:ident) -> $response:ident;) => {
        $(#[$doc])*
        #[derive(Debug)]
        pub struct $pages {
            client: Client,
            request: v1::$request,
            /// The node that holds the snapshot.
            node: Option<Arc<Node>>,
            is_done: bool,
        }

        impl $pages {
            pub(crate) fn new(client: &Client, request: v1::$request) -> Self {
                Self { client: client.clone(), request, node: None, is_done: false }
            }

            /// Returns the next page, or `None` at the end. If the node that served the first page fails,
            /// start a new list.
            pub async fn next(&mut self) -> Result<Option<v1::$response>, Error> {
                if self.is_done {
                    return Ok(None);
                }
                let kind = self.node.as_ref().map_or(CallKind::Read, CallKind::ReadAt);
                let call = |channel, request| async move {
                    $service::new(channel).max_decoding_message_size(PAGE_BYTES_MAX).$call(request).await
                };
                let call = |channel, request| self.client.unless_superseded(call(channel, request));
                let (page, node): (v1::$response, _) =
                    self.client.run(kind, &self.request, call).await.map_err(CallError::into_error)?;
                self.client.observe(&page);
                self.node = Some(node);
                self.is_done = page.next_page_token.is_empty();
                self.request.page_token.clone_from(&page.next_page_token);
                Ok(Some(page))
            }
        }
    };
}

pages! {
    /// Pages of a list of devices.
    DevicePages: DeviceServiceClient.list(ListRequest) -> ListResponse;
}

pages! {
    /// Pages of a list of members of a migration.
    MemberPages: MigrationServiceClient.list_members(ListMembersRequest) -> ListMembersResponse;
}
