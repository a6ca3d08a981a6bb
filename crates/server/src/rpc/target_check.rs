//! Asks the leader whether the targets of a plan can serve its devices.

use berth_proto::convert::target_not_checked;
use berth_proto::{internal as peer, v1};

use super::Api;

impl Api {
    pub(super) async fn check_targets(
        &self,
        pairs: Vec<v1::PlannedPair>,
        is_evacuation: bool,
    ) -> Vec<v1::Check> {
        if pairs.is_empty() {
            return Vec::new();
        }
        if !self.has_arm_credential {
            let (kind, fix) =
                ("NOT_CONFIGURED".to_owned(), "set it to an identity with the Reader role".to_owned());
            return vec![v1::Check { kind, fix, ..target_not_checked("azure.arm_credential is not set") }];
        }
        let request = peer::CheckTargets { pairs, is_evacuation };
        if self.reconciler.leading_term().is_some() {
            return self.doctor.check_targets(request).await;
        }
        let call = Some(peer::forward_request::Call::CheckTargets(request));
        match self.reconciler.forward(peer::ForwardRequest { call }).await.map(|response| response.answer) {
            Ok(Some(peer::forward_response::Answer::TargetsChecked(result))) => result.checks,
            Ok(_) => vec![target_not_checked("unexpected response from the leader")],
            Err(error) => vec![target_not_checked(&error.to_string())],
        }
    }
}
