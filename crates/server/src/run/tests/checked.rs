//! A node that ends with the check that all tests share.

use std::ops::Deref;

use super::final_check::FinalCheck;
use crate::config::Config;
use crate::run::{Dependencies, Node, StartError};

pub(super) struct CheckedNode {
    node: Option<Node>,
    check: FinalCheck,
}

impl CheckedNode {
    pub(super) async fn start(config: Config, dependencies: Dependencies) -> Result<Self, StartError> {
        let mut check = FinalCheck::begin();
        let node = Node::start(config, dependencies).await?;
        check.include(node.raft()).await;
        Ok(Self { node: Some(node), check })
    }

    pub(super) async fn shutdown(mut self) {
        let state = self.directory().newest();
        self.node.take().unwrap().shutdown().await;
        self.check.end(&state);
    }
}

impl Deref for CheckedNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        self.node.as_ref().unwrap()
    }
}

impl Drop for CheckedNode {
    fn drop(&mut self) {
        if let Some(node) = &self.node {
            self.check.end(&node.directory().newest());
        }
    }
}
