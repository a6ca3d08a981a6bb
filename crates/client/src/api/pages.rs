//! Paginated lists. All pages come from one snapshot on one node.

use std::sync::Arc;

use berth_proto::v1;

use crate::error::Error;
use crate::transport::call::{CallKind, Client};
use crate::transport::node::Node;
use crate::transport::request::Request;

macro_rules! pages {
    ($(#[$doc:meta])* $pages:ident($request:ident) -> $response:ident;) => {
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

            fn request(&self) -> Request {
                Request::new(self.request.clone()).retry_if_superseded()
            }

            /// Returns the next page, or `None` at the end. If the node that served the first page fails,
            /// start a new list.
            pub async fn next(&mut self) -> Result<Option<v1::$response>, Error> {
                if self.is_done {
                    return Ok(None);
                }
                let (page, node) = match &self.node {
                    None => self.client.send(CallKind::Read, self.request()).await?,
                    Some(node) => self.client.send(CallKind::ReadAt(node), self.request()).await?,
                };
                self.client.observe_message(page.header(), &node)?;
                let page: v1::$response = page.downcast()?;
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
    DevicePages(ListRequest) -> ListResponse;
}

pages! {
    /// Pages of a list of members of a migration.
    MemberPages(ListMembersRequest) -> ListMembersResponse;
}
